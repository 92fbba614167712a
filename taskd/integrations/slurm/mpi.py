"""Ensures that srun never starts an MPI program as several independent instances of rank 0.

The ranks of MPICH and its derivatives find each other through pmi.py. Open MPI needs a PMIx server, which srun does not
provide. Such a program is rejected if it can be detected, and otherwise fails in MPI_Init.
"""

import os
import re
import shlex
import subprocess
from collections.abc import Sequence

from taskd.errors import InvalidRequest

MISSING_COMPONENT = "start-this-program-with-mpirun-instead-of-srun"
# Open MPI errors that indicate it was started by srun. They advise rebuilding Open MPI, which would not help.
OPEN_MPI_ERROR_MARKERS = (b"direct launched using", MISSING_COMPONENT.encode())
LDD = "/usr/bin/ldd"
LDD_TIMEOUT_S = 30
_NEEDS_PMIX = re.compile(rb"libopen-pal|libpmix")


def check_program(mpi_type: str, command: Sequence[str], tasks: int) -> None:
    """Raise InvalidRequest if this command's tasks could not form a single MPI world."""
    if mpi_type == "none":
        return  # The user wants separate processes.
    # The program may follow a wrapper such as `time` or `numactl`.
    if any(needs_pmix(argument) for argument in command):
        line = shlex.join(["mpirun", "-n", str(tasks), *command])
        raise InvalidRequest(f"this program needs PMIx, which this srun does not support. Run instead: {line}")


def rank_variables(rank: int, size: int, pmi_descriptor: int) -> dict[str, str]:
    """Return the environment variables that let one rank of an MPI program find the others, or else fail.

    MPICH connects to our PMI server through `pmi_descriptor`. Open MPI cannot use it, and is made to abort rather than
    run every task as an independent rank 0.
    """
    return {
        "PMI_FD": str(pmi_descriptor),
        "PMI_RANK": str(rank),
        "PMI_SIZE": str(size),
        # Open MPI prints the name of an unknown component and aborts.
        "OMPI_MCA_pml": MISSING_COMPONENT,
    }


def needs_pmix(path: str) -> bool:
    """Whether this file is an executable linked against Open MPI, which needs a PMIx server that srun lacks."""
    if not (os.path.isfile(path) and os.access(path, os.X_OK | os.R_OK)):
        return False
    with open(path, "rb") as file:
        if file.read(4) != b"\x7fELF":
            return False
    try:
        libraries = subprocess.run(
            [LDD, os.path.abspath(path)], capture_output=True, timeout=LDD_TIMEOUT_S, check=False
        )
    except OSError, subprocess.TimeoutExpired:
        return False
    return _NEEDS_PMIX.search(libraries.stdout) is not None
