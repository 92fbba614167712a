"""A fake libcuda.so.1 with the functions that `taskd doctor` calls."""

import subprocess
from pathlib import Path

_SOURCE = r"""
#include <string.h>
#include <unistd.h>
int cuInit(unsigned flags) { return access(BROKEN, F_OK) ? 0 : 802; }
int cuGetErrorName(int status, const char **name) { *name = "CUDA_ERROR_SYSTEM_NOT_READY"; return 0; }
int cuDriverGetVersion(int *version) { *version = 12040; return 0; }
int cuDeviceGet(int *device, int number) { *device = number; return 0; }
int cuDeviceGetName(char *name, int size, int device) { strncpy(name, "Tesla T4", size); return 0; }
int cuDevicePrimaryCtxRetain(void **context, int device) { return 0; }
"""


def build_cuda_driver(directory: Path) -> None:
    """Compile the library into this directory. cuInit fails while a file named `broken` exists there."""
    command = ["cc", "-shared", "-fPIC", f'-DBROKEN="{directory}/broken"', "-xc", "-", "-o", "libcuda.so.1"]
    subprocess.run(command, input=_SOURCE, text=True, cwd=directory, check=True)
