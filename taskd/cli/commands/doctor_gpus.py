"""The `taskd doctor` check that initializes the CUDA driver in a real task on each worker with GPUs."""

import msgspec
from msgspec import Struct

from taskd.cli.commands.doctor_machine import FAIL, NOTE, OK, Finding
from taskd.cli.commands.doctor_smoke_test import TaskVerdict, available_workers, format_worker_names, run_smoke_test
from taskd.cli.output import sanitize
from taskd.cli.session import Session
from taskd.client.request import Json
from taskd.client.responses import Result
from taskd.schema.cluster import NodeView

SUBJECT = "GPU"

# The first steps of every CUDA program (NVIDIA's CUDA Driver API). They need no toolkit, and run on Python 3.6. The
# result is a _CudaResult.
_PROGRAM = """
import ctypes, json, os, sys

def finish(**result):
    with open(os.environ["TASKD_RESULT_FILE"], "w") as file:
        json.dump(dict(result, gpu=os.environ["TASKD_RESOURCE_GPUS"]), file)
    sys.exit()

def call(function, *arguments):
    status = getattr(cuda, function)(*arguments)
    if status != 0:
        name = ctypes.c_char_p()
        cuda.cuGetErrorName(status, ctypes.byref(name))
        finish(error="%s returns %d (%s)" % (function, status, (name.value or b"unknown error").decode()))

if "CUDA_VISIBLE_DEVICES" not in os.environ:
    finish(is_nvidia=False)
try:
    cuda = ctypes.CDLL("libcuda.so.1")
except OSError as error:
    finish(error=str(error), is_nvidia=os.path.exists("/proc/driver/nvidia"))
version = ctypes.c_int()
device = ctypes.c_int()
model = ctypes.create_string_buffer(100)
call("cuInit", 0)
call("cuDriverGetVersion", ctypes.byref(version))
call("cuDeviceGet", ctypes.byref(device), 0)
call("cuDeviceGetName", model, len(model), device)
call("cuDevicePrimaryCtxRetain", ctypes.byref(ctypes.c_void_p()), device)
finish(model=model.value.decode(), version="%d.%d" % (version.value // 1000, version.value % 1000 // 10))
"""
_SCRIPT = 'command -v python3 >/dev/null || exit 0; exec python3 -I -c "$1"'


class _CudaResult(Struct, frozen=True):
    gpu: str
    is_nvidia: bool = True
    error: str = ""
    model: str = ""
    version: str = ""  # the latest CUDA version that the driver supports


def run_gpu_tests(session: Session, nodes: list[NodeView]) -> list[Finding]:
    """Run a one-GPU test task as the caller on each available worker that has GPUs."""
    return run_smoke_test(
        session, [worker for worker in available_workers(nodes) if worker.capacity.get("gpus")], _CudaCheck()
    )


class _CudaCheck:
    """The SmokeTest for GPUs: its task initializes the CUDA driver and returns the GPU model or an error."""

    subject = SUBJECT

    def build_tasks(self, workers: list[NodeView]) -> list[Json]:
        """Return one task per worker that runs `_PROGRAM` on one GPU, or on the fraction that the worker offers."""
        argv = ["sh", "-c", _SCRIPT, "sh", _PROGRAM]
        return [{"argv": argv, "gpus": min(1, worker.capacity["gpus"])} for worker in workers]

    def evaluate(self, result: Result, worker: NodeView) -> TaskVerdict:
        """Pass a worker on which CUDA started. A worker without python3 or an NVIDIA GPU counts as not tested."""
        if result.result is None:
            return TaskVerdict(NOTE, "the test needs python3 on the worker")
        try:
            cuda = msgspec.convert(result.result, _CudaResult)
        except msgspec.ValidationError as error:
            return TaskVerdict(FAIL, f"the task's result cannot be read: {error}")
        is_listed_by_nvidia = worker.usage is not None and bool(worker.usage.gpus)
        if not cuda.is_nvidia and not is_listed_by_nvidia:
            return TaskVerdict(NOTE, "the test needs NVIDIA's CUDA driver, which the worker does not have")
        if cuda.error:
            return TaskVerdict(FAIL, f"CUDA does not start on GPU {cuda.gpu}: {cuda.error}")
        return TaskVerdict(OK, f"a task started CUDA {cuda.version} on GPU {cuda.gpu} ({cuda.model})")

    def success_text(self, names: list[str], reason: str) -> str:
        return sanitize(f"{format_worker_names(names)}: {reason}")

    def advice(self, name: str) -> str:
        return (
            f"try a CUDA program manually on {name}. Until it works, set [worker] gpus = [] there and reload the "
            "worker, because tasks still get this GPU"
        )
