"""Sets the time scale (taskd/util/system/time_scale.py) of forked daemons. In-process tests use `scale_time`."""

import os

from taskd.util.system import time_scale

VARIABLE = "TIME_SCALE"
DAEMON_FLOOR_S = 0.5  # A daemon has two dozen periodic jobs, and several daemons share a CPU.


def scaled_time(factor):
    """Return the environment for a daemon whose intervals and ages are `factor` times the real ones."""
    return {VARIABLE: str(factor)}


def apply_scale():
    """Use the time scale in this process's environment, if there is one."""
    time_scale.factor = float(os.environ.get(VARIABLE, "1"))
    time_scale.floor_s = DAEMON_FLOOR_S
