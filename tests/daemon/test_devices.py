"""Which GPUs a task gets."""

from __future__ import annotations

from taskd.config.settings import WorkerSection
from taskd.core.effects import Begin
from taskd.core.tasks.spec import TaskSpec, to_thousandths
from taskd.daemon.worker.devices import UUIDS_VARIABLE, Devices, GpuSet
from taskd.protocol.messages import AttemptKey, Offer, Term
from taskd.worker.supervisor.machine_check import MACHINE_ERROR

GPUS = "TASKD_RESOURCE_GPUS"


def key(number: int) -> AttemptKey:
    return AttemptKey(number.to_bytes(16), 1, Term(1, 2, 3), 4)


def begin(number: int, kind: str = "command", env: dict[str, str] | None = None, **resources: float) -> Begin:
    amounts = {name: to_thousandths(amount) for name, amount in resources.items()}
    return Begin(key(number), TaskSpec(kind, resources=amounts, env=env or {}))


def cards(uuids: str, withheld: str = "") -> GpuSet:
    """One GPU for each letter of `uuids`. `withheld` has the numbers of some."""
    by_name = {str(number): uuid for number, uuid in enumerate(uuids)}
    return GpuSet(
        tuple(by_name), to_thousandths(len(uuids)), frozenset(withheld), "", ("CUDA_VISIBLE_DEVICES",), by_name
    )


def worker(count: int = 0, **settings: object) -> Devices:
    devices = Devices(WorkerSection(**settings))  # type: ignore[arg-type]
    if count:
        devices.change_gpus(cards("abcd"[:count]))
    return devices


def test_no_two_tasks_have_one_gpu_also_after_a_restart_of_the_worker() -> None:
    before = worker(2)
    first = before.assign_to(begin(1, gpus=1))
    assert before.assign_to(first) == first, "it comes twice if it waits for files in between"
    assert first.spec.env[GPUS] == "0"
    after = worker()
    note = TaskSpec("command", resources=first.spec.resources, env={GPUS: first.spec.env[GPUS]})
    after.hold(first.key, note)
    after.change_gpus(cards("ab"))
    assert after.assign_to(begin(2, gpus=1)).spec.env[GPUS] == "1"
    after.release(first.key)
    assert after.assign_to(begin(3, gpus=1)).spec.env[GPUS] == "0"


def test_libraries_see_the_gpus_of_the_task_and_no_others() -> None:
    devices = worker(4)
    devices.assign_to(begin(1, gpus=1))
    env = devices.assign_to(begin(2, gpus=2)).spec.env
    assert (env[GPUS], env["CUDA_VISIBLE_DEVICES"], env["CUDA_DEVICE_ORDER"]) == ("1,2", "1,2", "PCI_BUS_ID")
    env = devices.assign_to(begin(3)).spec.env
    assert (env.get(GPUS), env["CUDA_VISIBLE_DEVICES"]) == (None, "-1")
    own = {"CUDA_VISIBLE_DEVICES": "3", GPUS: "3"}
    env = devices.assign_to(begin(4, env=own, gpus=1)).spec.env
    assert (env[GPUS], env["CUDA_VISIBLE_DEVICES"]) == ("3", "3")
    assert devices.assign_to(begin(5, "train", gpus=0.5)).spec.env.keys() == {GPUS, UUIDS_VARIABLE}, (
        "a handler process sees all"
    )


def test_a_worker_without_gpus_adds_nothing() -> None:
    plain = begin(1)
    assert worker().assign_to(plain) is plain


def test_parts_share_a_gpu_until_it_is_full() -> None:
    devices = worker(3)
    taken = [
        devices.assign_to(begin(place, gpus=part)).spec.env[GPUS] for place, part in enumerate((0.3, 1, 0.5, 0.4, 0.2))
    ]
    assert taken == ["0", "1", "0", "2", "0"]
    devices.release(key(1))
    assert devices.assign_to(begin(9, gpus=1)).spec.env[GPUS] == "1"


def test_resources_with_names_are_picked_too() -> None:
    devices = worker(2, resources={"fpga-x": ("a", "b"), "tape": 2.0})
    env = [devices.assign_to(begin(place, gpus=1, tape=1, **{"fpga-x": 1})).spec.env for place in (1, 2)]
    assert [it["TASKD_RESOURCE_FPGA_X"] + it["CUDA_VISIBLE_DEVICES"] for it in env] == ["a0", "b1"]
    assert "TASKD_RESOURCE_TAPE" not in env[0]
    devices.change(WorkerSection(resources={"fpga-x": ("a", "b", "c")}))
    assert devices.assign_to(begin(3, **{"fpga-x": 1})).spec.env["TASKD_RESOURCE_FPGA_X"] == "c"


def test_a_task_keeps_its_card_when_the_numbers_shift() -> None:
    devices = worker(2)
    devices.assign_to(begin(1, gpus=1))
    second = devices.assign_to(begin(2, gpus=1))
    devices.change_gpus(cards("bc"))
    assert devices.gpu_obstacle(second), "if it has not started yet, its number is now that of another card"
    assert devices.assign_to(begin(3, gpus=1)).spec.env[GPUS] == "1"
    devices.change_gpus(cards("dabc"))
    assert [devices.held[key(number)]["gpus"].names for number in (1, 2, 3)] == [("1",), ("2",), ("3",)]
    restarted = worker()
    restarted.change_gpus(cards("bc"))
    restarted.hold(second.key, second.spec)
    assert restarted.assign_to(begin(4, gpus=1)).spec.env[UUIDS_VARIABLE] == "c"


def test_a_task_never_starts_without_its_gpu() -> None:
    devices = worker(2)
    downloading = devices.assign_to(begin(1, gpus=1))
    assert devices.gpu_obstacle(downloading) is None
    devices.change_gpus(cards("ab", withheld="0"))
    assert devices.gpu_obstacle(downloading).type == MACHINE_ERROR
    assert devices.assign_to(begin(2, gpus=2)).type == MACHINE_ERROR
    assert worker().assign_to(begin(3, gpus=0.5)).type == MACHINE_ERROR


def test_a_withheld_gpu_is_neither_offered_nor_given_and_never_counts_twice() -> None:
    devices = worker(2)
    whole = Offer(4, {"gpus": to_thousandths(2)}, {}, ())
    assert devices.assign_to(begin(1, gpus=0.5)).spec.env[GPUS] == "0"
    devices.change_gpus(cards("ab", withheld="0"))
    assert devices.applied(whole) == Offer(
        4, {"gpus": to_thousandths(1.5)}, {}, (), withheld_gpus=to_thousandths(0.5), draining_gpus=to_thousandths(0.5)
    )
    assert devices.assign_to(begin(2, gpus=0.5)).spec.env[GPUS] == "1"
    devices.release(key(1))
    assert devices.applied(whole).capacity == {"gpus": to_thousandths(1)}
    devices.change_gpus(cards("ab"))
    assert devices.applied(whole) == whole
