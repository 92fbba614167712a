"""Which GPUs a task gets. The machines are faked: a directory with the files by which the kernel lists GPUs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from taskd.config.settings import WorkerSection
from taskd.core.effects import Begin
from taskd.core.tasks.spec import TaskSpec, units
from taskd.daemon.worker.devices import Devices
from taskd.protocol.messages import AttemptKey, Offer, Term

GPUS = "TASKD_RESOURCE_GPUS"


def key(number: int) -> AttemptKey:
    return AttemptKey(number.to_bytes(16), 1, Term(1, 2, 3), 4)


def begin(number: int, kind: str = "command", env: dict[str, str] | None = None, **resources: float) -> Begin:
    amounts = {name: units(amount) for name, amount in resources.items()}
    return Begin(key(number), TaskSpec(kind, resources=amounts, env=env or {}))


@pytest.fixture
def worker(tmp_path: Path) -> Callable[..., Devices]:
    """Opens a worker with this number of NVIDIA's GPUs."""

    def worker(count: int = 0, **settings: object) -> Devices:
        for bus in range(count):
            (tmp_path / f"proc/driver/nvidia/gpus/0000:0{bus}:00.0").mkdir(parents=True, exist_ok=True)
        return Devices(WorkerSection(**settings), tmp_path)  # type: ignore[arg-type]

    return worker


def test_no_two_tasks_have_one_gpu_also_after_a_restart_of_the_worker(worker: Callable[..., Devices]) -> None:
    before = worker(2)
    first = before.into(begin(1, gpus=1))
    assert before.into(first) == first, "it comes twice if it waits for files in between"
    assert first.spec.env[GPUS] == "0"
    after = worker(2)
    note = TaskSpec("command", resources=first.spec.resources, env={GPUS: first.spec.env[GPUS]})
    after.hold(first.key, note)
    assert after.into(begin(2, gpus=1)).spec.env[GPUS] == "1"
    after.release(first.key)
    assert after.into(begin(3, gpus=1)).spec.env[GPUS] == "0"


def test_libraries_see_the_gpus_of_the_task_and_no_others(worker: Callable[..., Devices], tmp_path: Path) -> None:
    devices = worker(4)
    devices.into(begin(1, gpus=1))
    env = devices.into(begin(2, gpus=2)).spec.env
    assert (env[GPUS], env["CUDA_VISIBLE_DEVICES"], env["CUDA_DEVICE_ORDER"]) == ("1,2", "1,2", "PCI_BUS_ID")
    env = devices.into(begin(3)).spec.env
    assert (env.get(GPUS), env["CUDA_VISIBLE_DEVICES"]) == (None, "-1")
    own = {"CUDA_VISIBLE_DEVICES": "3", GPUS: "3"}
    env = devices.into(begin(4, env=own, gpus=1)).spec.env
    assert (env[GPUS], env["CUDA_VISIBLE_DEVICES"]) == ("3", "3")
    assert devices.into(begin(5, "train", gpus=0.5)).spec.env.keys() == {GPUS}, "a handler process sees all"


def test_a_worker_without_gpus_adds_nothing(worker: Callable[..., Devices]) -> None:
    plain = begin(1)
    assert worker().into(plain) is plain


def test_parts_share_a_gpu_until_it_is_full(worker: Callable[..., Devices]) -> None:
    devices = worker(3)
    taken = [devices.into(begin(place, gpus=part)).spec.env[GPUS] for place, part in enumerate((0.3, 1, 0.5, 0.4, 0.2))]
    assert taken == ["0", "1", "0", "2", "0"]
    devices.release(key(1))
    assert devices.into(begin(9, gpus=1)).spec.env[GPUS] == "1"


def test_resources_with_names_are_picked_too(worker: Callable[..., Devices]) -> None:
    devices = worker(gpus=("MIG-1", "MIG-2"), resources={"fpga-x": ("a", "b"), "tape": 2.0})
    env = [devices.into(begin(place, gpus=1, tape=1, **{"fpga-x": 1})).spec.env for place in (1, 2)]
    assert [it["TASKD_RESOURCE_FPGA_X"] + it["CUDA_VISIBLE_DEVICES"] for it in env] == ["aMIG-1", "bMIG-2"]
    assert "TASKD_RESOURCE_TAPE" not in env[0]
    devices.change(WorkerSection(gpus=("MIG-1", "MIG-2", "MIG-3")))
    assert devices.into(begin(3, gpus=1)).spec.env[GPUS] == "MIG-3"


def test_amd_has_a_variable_of_its_own(worker: Callable[..., Devices], tmp_path: Path) -> None:
    node = tmp_path / "sys/class/kfd/kfd/topology/nodes/1"
    (node / "mem_banks/0").mkdir(parents=True)
    (node / "gpu_id").write_text("7\n")
    (node / "mem_banks/0/properties").write_text(f"heap_type 1\nsize_in_bytes {8 << 30}\nflags 0\n")
    env = worker().into(begin(1, gpus=1)).spec.env
    assert (env["ROCR_VISIBLE_DEVICES"], "CUDA_VISIBLE_DEVICES" in env) == ("0", False)


def test_a_withheld_gpu_is_neither_offered_nor_given_and_never_counts_twice(worker: Callable[..., Devices]) -> None:
    devices = worker(2)
    whole = Offer(4, {"gpus": units(2)}, {}, ())
    assert devices.into(begin(1, gpus=0.5)).spec.env[GPUS] == "0"
    devices.withhold_gpus(["0"])
    assert devices.applied(whole) == Offer(4, {"gpus": units(1.5)}, {}, (), withheld_gpus=units(0.5))
    assert devices.into(begin(2, gpus=0.5)).spec.env[GPUS] == "1"
    devices.release(key(1))
    assert devices.applied(whole).capacity == {"gpus": units(1)}
    devices.withhold_gpus([])
    assert devices.applied(whole) == whole
