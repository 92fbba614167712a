"""Stands in for the hard work of a step, and reports the progress. From a shell: `python pace.py STEP`."""

import os
import sys
import time


def begin(step):
    """Call this when all earlier steps are saved. The step is slow while the file $SLOW exists."""
    print(f"\nstep {step} of start {os.environ['START']}.", flush=True)
    if os.path.exists(os.environ["SLOW"]):
        time.sleep(float(os.environ["STEP_S"]))


if __name__ == "__main__":
    begin(sys.argv[1])
