"""`remote_controlled.py SOCKET NAME` reports the files in its directory to a test, and then follows its instructions.

Each message is a line of JSON. See `Program` in tests/support/file_safety_cluster.py for the other side.
"""

import contextlib
import json
import os
import signal
import socket
import sys
import time
from pathlib import Path

LARGE_FILE = Path("large.tmp")
COMPUTE_S = 0.6  # Long enough for the worker to measure its disk. No assertion depends on it.


def change_files(changes: dict[str, str | None]) -> None:
    for name, content in changes.items():
        path = Path(name)
        if content is None:
            path.unlink()
        else:
            path.parent.mkdir(exist_ok=True)
            path.write_text(content)


def write_until_disk_is_full() -> None:
    time.sleep(COMPUTE_S)
    with contextlib.suppress(OSError), LARGE_FILE.open("ab", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))
    time.sleep(2 * COMPUTE_S)


def main() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(sys.argv[1])
    stream = connection.makefile("rw")
    greeting = {
        "name": sys.argv[2],
        "task_id": os.environ["TASKD_TASK_ID"],
        "attempt": int(os.environ["TASKD_ATTEMPT"]),
        "files": {str(path): path.read_text() for path in Path().rglob("*") if path.is_file() and path != LARGE_FILE},
    }
    print(json.dumps(greeting), file=stream, flush=True)
    for line in stream:
        instruction, argument = json.loads(line)
        if instruction == "change_files":
            change_files(argument)
        elif instruction == "wait_for_term":
            signal.sigwait([signal.SIGTERM])
        elif instruction == "write_until_disk_is_full":
            write_until_disk_is_full()
        elif instruction == "exit":
            sys.exit(argument)
        print("null", file=stream, flush=True)


if __name__ == "__main__":
    main()
