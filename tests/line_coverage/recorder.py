"""Records the taskd lines that this process executes in a memory-mapped file shared by all processes.

coverage.py saves its data at process exit, but tests kill their daemons, and shims switch user and close their file
descriptors. A shared mapping survives all of that. Each line is reported only once, so the overhead does not affect
test timing.
"""

import marshal
import mmap
import sys
from types import CodeType


def start(directory: str) -> None:
    """Start recording into the files created by `prepare` in __main__.py, if this process can open them."""
    try:
        with open(f"{directory}/offsets", "rb") as file:
            offsets = marshal.load(file)
        with open(f"{directory}/hits", "r+b") as file:
            hits = mmap.mmap(file.fileno(), 0, trackfd=False)
    except OSError:
        return
    monitoring = sys.monitoring
    tool = monitoring.COVERAGE_ID
    if monitoring.get_tool(tool) is not None:  # Python can read a .pth file twice.
        return

    def on_call(code: CodeType, instruction: int) -> object:
        if code.co_filename in offsets:
            monitoring.set_local_events(tool, code, monitoring.events.LINE)
        return monitoring.DISABLE

    def on_line(code: CodeType, line: int) -> object:
        hits[offsets[code.co_filename] + line] = 1
        return monitoring.DISABLE

    monitoring.use_tool_id(tool, "taskd")
    monitoring.register_callback(tool, monitoring.events.PY_START, on_call)
    monitoring.register_callback(tool, monitoring.events.LINE, on_line)
    monitoring.set_events(tool, monitoring.events.PY_START)
