"""Slows `gmx mdrun -v` down by reading its progress slowly from a small pipe."""

import re
import signal
import sys

import pace

CHECKPOINT_STEPS = 100  # nstlist in argon.py
stopping = []
signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))  # GROMACS needs a few more steps to stop.
sys.stdin.reconfigure(newline=None)  # Progress lines end with a carriage return.
for line in sys.stdin:
    if progress := re.match(r"step (\d+)", line):
        checkpoints, rest = divmod(int(progress[1]), CHECKPOINT_STEPS)
        if rest == 1 and not stopping:
            pace.begin(checkpoints)
    else:
        print(line, end="")
