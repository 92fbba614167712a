"""A simulated cluster in which the test controls when and how attempts finish."""

from taskd.core.tasks.spec import Outcome
from taskd.scheduler.leader.explain import WaitReason, explain
from taskd.scheduler.leader.leader import Leader
from tests.support.core_simulation import CoreSimulation, offer


class Lab(CoreSimulation):
    """Tasks fail immediately on the `broken` workers. On the others they run until the test finishes them."""

    def __init__(self, workers: int, *broken: int, slots: int = 2) -> None:
        super().__init__()
        self.broken = set(broken)
        self.work = lambda launch_request: Outcome.EXIT_NONZERO if self.started[-1][0] in self.broken else None
        self.cluster(workers, offer=offer(slots))

    @property
    def leader(self) -> Leader:
        assert self.scheduler.leader is not None
        return self.scheduler.leader

    def running(self, node_id: int) -> list[bytes]:
        return [key.task_id for key in self.hosts[node_id].running]

    def finish_round(self, outcome: Outcome = Outcome.OK, duration_s: float = 2.0) -> None:
        """Finish all running attempts."""
        for task_id in [task_id for node_id in self.hosts for task_id in self.running(node_id)]:
            self.exit_task(task_id, outcome, duration_s)
        self.run(0.2)

    def finish(self, task_id: bytes, duration_s: float = 2.0) -> None:
        for _ in range(200):
            if self.state(task_id).is_final:
                return
            self.finish_round(duration_s=duration_s)
        raise AssertionError("the task did not finish")

    def starts_on(self, node_id: int) -> int:
        return sum(worker_id == node_id for worker_id, _ in self.started)

    def failing(self) -> list[int]:
        """Return the node IDs of the workers that the leader lists as failing."""
        return [it.node_id for it in self.leader.failing_workers.reportable()]

    def wait_reason(self, task_id: bytes) -> WaitReason:
        return explain(self.scheduler, self.scheduler.task_cache.tasks[task_id])
