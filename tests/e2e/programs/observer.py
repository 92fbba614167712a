"""Reports a task process's environment. Run as a program, it prints JSON; handlers and functions call `observe`."""

import json
import os
import sys


def observe() -> dict[str, object]:
    umask = os.umask(0)
    os.umask(umask)
    return {"env": dict(os.environ), "cwd": os.getcwd(), "files": os.listdir(), "umask": umask}


if __name__ == "__main__":
    print(json.dumps({**observe(), "arguments": sys.argv[1:], "input": len(sys.stdin.read())}))
