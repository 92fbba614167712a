"""Simulates the work of a step and reports progress. From a shell: `python pace.py STEP`."""

import os
import sys
import time


def begin(step):
    """Report the start of a step, and sleep if the file $SLOW exists. Call only once all earlier steps are saved."""
    print(f"\nstep {step} of start {os.environ['START']}.", flush=True)
    if os.path.exists(os.environ["SLOW"]):
        time.sleep(float(os.environ["STEP_S"]))


if __name__ == "__main__":
    begin(sys.argv[1])
