"""A worker's physical GPUs: which are advertised and which are held by attempts."""

from taskd.config.settings import WorkerSection
from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import TaskSpec, to_milli_units
from taskd.daemon.worker.devices import UUIDS_VARIABLE, Devices, GpuSet
from taskd.protocol.messages import EMPTY_OFFER, AttemptKey, Offer, Term
from taskd.worker.supervisor.machine_check import MACHINE_ERROR

GPUS = "TASKD_RESOURCE_GPUS"


def key(number: int) -> AttemptKey:
    return AttemptKey(number.to_bytes(16), 1, Term(1, 2, 3), 4)


def launch_request(number: int, picked: str = "", gpus: float = 0, kind: str = "command") -> LaunchRequest:
    """Build a launch request for which the run queue picked the GPUs in `picked`."""
    if not gpus:
        return LaunchRequest(key(number), TaskSpec(kind))
    return LaunchRequest(key(number), TaskSpec(kind, resources={"gpus": to_milli_units(gpus)}, env={GPUS: picked}))


def gpu_set(uuids: str, excluded: str = "") -> GpuSet:
    """Build a GpuSet with one GPU per letter of `uuids`. `excluded` lists the indexes of unavailable GPUs."""
    by_name = {str(number): uuid for number, uuid in enumerate(uuids)}
    return GpuSet(
        tuple(by_name), to_milli_units(len(uuids)), frozenset(excluded), "", ("CUDA_VISIBLE_DEVICES",), by_name
    )


def make_devices(count: int = 0, **settings: object) -> Devices:
    devices = Devices(WorkerSection(**settings))  # type: ignore[arg-type]
    if count:
        devices.set_gpus(gpu_set("abcd"[:count]))
    return devices


def test_gpu_is_not_double_assigned_after_worker_restart() -> None:
    before = make_devices(2)
    first = before.assign_to(launch_request(1, "0", 1))
    assert before.assign_to(first) == first, "a launch request is assigned twice if it waits for files in between"
    after = make_devices()
    after.recover_allocation(first.key, first.spec)
    after.set_gpus(gpu_set("ab"))
    assert after.assign_to(launch_request(2, "0", 0.1)).type == MACHINE_ERROR
    after.release(first.key)
    assert after.assign_to(launch_request(3, "0", 1)).spec.env[GPUS] == "0"


def test_task_environment_exposes_only_assigned_gpus() -> None:
    devices = make_devices(4)
    env = devices.assign_to(launch_request(2, "1,2", 2)).spec.env
    assert (env[GPUS], env["CUDA_VISIBLE_DEVICES"], env["CUDA_DEVICE_ORDER"]) == ("1,2", "1,2", "PCI_BUS_ID")
    env = devices.assign_to(launch_request(3)).spec.env
    assert (env.get(GPUS), env["CUDA_VISIBLE_DEVICES"]) == (None, "-1")
    handler_env = devices.assign_to(launch_request(5, "0", 0.5, "train")).spec.env
    assert handler_env.keys() == {GPUS, UUIDS_VARIABLE}, "a handler process sees all GPUs"


def test_worker_without_gpus_leaves_launch_request_unchanged() -> None:
    request = launch_request(1)
    assert make_devices().assign_to(request) is request


def test_custom_resources_with_device_names_are_advertised_as_devices() -> None:
    devices = make_devices(2, resources={"fpga": ("a", "b"), "tape": 2.0})
    assert devices.apply_to(EMPTY_OFFER).devices == {"gpus": ("0", "1"), "fpga": ("a", "b")}
    assert make_devices(resources={"fpga": ("a",)}).apply_to(EMPTY_OFFER).devices == {"fpga": ("a",)}


def test_task_keeps_its_gpu_when_indexes_shift() -> None:
    devices = make_devices(2)
    devices.assign_to(launch_request(1, "0", 1))
    second = devices.assign_to(launch_request(2, "1", 1))
    devices.set_gpus(gpu_set("bc"))
    assert devices.gpu_start_failure(second), "its GPU index now refers to another card, so it must not start"
    assert devices.assign_to(launch_request(3, "0", 1)).type == MACHINE_ERROR, "picked before the indexes shifted"
    devices.assign_to(launch_request(3, "1", 1))
    devices.set_gpus(gpu_set("dabc"))
    assert [devices.held[key(number)].names for number in (1, 2, 3)] == [("1",), ("2",), ("3",)]
    restarted = make_devices()
    restarted.set_gpus(gpu_set("bc"))
    restarted.recover_allocation(second.key, second.spec)
    assert restarted.held[second.key].names == ("0",)


def test_task_does_not_start_if_its_gpu_is_unavailable() -> None:
    devices = make_devices(2)
    downloading = devices.assign_to(launch_request(1, "0", 0.5))
    assert devices.gpu_start_failure(downloading) is None
    devices.set_gpus(gpu_set("ab", excluded="0"))
    assert devices.gpu_start_failure(downloading).type == MACHINE_ERROR
    assert devices.assign_to(launch_request(2, "0", 0.5)).type == MACHINE_ERROR
    assert make_devices().assign_to(launch_request(3, "", 0.5)).type == MACHINE_ERROR


def test_unavailable_gpu_is_not_advertised_or_double_counted() -> None:
    devices = make_devices(2)
    full_offer = Offer(4, {"gpus": 2000}, {}, (), devices={"gpus": ("0", "1")})
    devices.assign_to(launch_request(1, "0", 0.5))
    devices.set_gpus(gpu_set("ab", excluded="0"))
    assert devices.apply_to(full_offer) == Offer(
        4, {"gpus": 1500}, {}, (), excluded_gpus=500, draining_gpus=500, devices={"gpus": ("1",)}
    )
    devices.release(key(1))
    assert devices.apply_to(full_offer).capacity == {"gpus": 1000}
    devices.set_gpus(gpu_set("ab"))
    assert devices.apply_to(full_offer) == full_offer
