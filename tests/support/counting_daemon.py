"""Runs `python -m taskd` and counts its function calls in the file at $CALL_COUNT."""

import mmap
import os
import sys
from pathlib import Path
from types import FrameType

import taskd
from taskd.cli.main import main

if __name__ == "__main__":
    PACKAGE = str(Path(taskd.__file__).parent)
    with open(os.environ["CALL_COUNT"], "r+b") as file:
        counter = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")

    def count(frame: FrameType, event: str, argument: object) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(PACKAGE):
            counter[0] += 1

    sys.setprofile(count)
    main()
