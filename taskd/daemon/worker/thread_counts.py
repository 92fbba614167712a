"""Limits the thread pools of numerical libraries to the task's CPUs rather than the machine's."""

from msgspec.structs import replace

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.spec import MILLI_PER_UNIT

OPENMP_VARIABLE = "OMP_NUM_THREADS"
THREAD_VARIABLES = (
    OPENMP_VARIABLE,
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "NUMBA_NUM_THREADS",
    "RAYON_NUM_THREADS",
)


def with_thread_counts(request: LaunchRequest) -> LaunchRequest:
    """Set THREAD_VARIABLES to the attempt's requested CPU count. Variables that the task sets itself are kept."""
    spec = request.spec
    if "cpus" not in spec.resources or spec.type not in ("command", "python"):
        return request
    if spec.software == SLURM_JOB:  # Slurm sets none of them, and job scripts rely on that.
        return request
    if OPENMP_VARIABLE in spec.env:  # The libraries use this variable only if their own variable is not set.
        return request
    count = max(1, spec.resources["cpus"] // MILLI_PER_UNIT)
    return LaunchRequest(request.key, replace(spec, env={**dict.fromkeys(THREAD_VARIABLES, str(count)), **spec.env}))
