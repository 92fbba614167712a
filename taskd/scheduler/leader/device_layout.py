"""The leader's view of which task uses which GPU, or other named device, of one worker.

The layout is derived from the worker's last report, and is never stored. For a task that the report does not include
yet, the leader predicts the worker's choice. A wrong prediction is harmless: the worker starts only what fits, and a
task that waits there is recalled (prefetch.py).
"""

from collections.abc import Iterable, Mapping

from taskd.core.tasks.devices import DeviceLoads
from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.task import Task
from taskd.protocol.messages import AttemptKey, DeviceNames


class DeviceLayout:
    """The device assignments of the given tasks, which must be in the order that the worker received them.

    Attributes:
        loads: The load from all tasks. Callers must not modify it.
        devices: The devices of each task that has any.
        has_waiting_tasks: Whether some task fits on no device, and so waits at the worker.
    """

    def __init__(self, offered: DeviceNames, reported: Mapping[AttemptKey, DeviceNames], tasks: Iterable[Task]) -> None:
        """Map a worker's tasks to its `offered` devices: as `reported`, or else by predicting its choice."""
        self.loads = DeviceLoads(offered)
        self.devices: dict[Task, DeviceNames] = {}
        self.has_waiting_tasks = False
        self._offered = offered
        unreported = []
        for task in tasks:
            if task.key is not None and task.key in reported:
                self._add(task, reported[task.key])
            elif not offered.keys().isdisjoint(task.spec.resources):
                unreported.append(task)
        for task in unreported:
            picked = self.loads.pick(task.spec.resources)
            if picked is None:
                self.has_waiting_tasks = True
            else:
                self._add(task, picked)

    def loads_for(self, tasks: Iterable[Task]) -> DeviceLoads:
        """Return the device loads if only these tasks remained, each on its current devices."""
        loads = DeviceLoads(self._offered)
        for task in tasks:
            if task in self.devices:
                loads.add(task.spec.resources, self.devices[task])
        return loads

    def loads_with(self, scheduling_class: SchedulingClass) -> DeviceLoads:
        """Return the device loads with one more task of this class, or the current loads if it does not fit."""
        loads = self.loads_for(self.devices)
        amounts = dict(scheduling_class.needs)
        loads.add(amounts, loads.pick(amounts) or {})
        return loads

    def _add(self, task: Task, devices: DeviceNames) -> None:
        self.devices[task] = devices
        self.loads.add(task.spec.resources, devices)
