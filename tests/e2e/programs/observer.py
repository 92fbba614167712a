"""Tells what the process of a task sees. As a program it prints that; handlers and functions call `observe`."""

import json
import os
import sys


def observe() -> dict[str, object]:
    umask = os.umask(0)
    os.umask(umask)
    return {"env": dict(os.environ), "cwd": os.getcwd(), "files": os.listdir(), "umask": umask}


if __name__ == "__main__":
    print(json.dumps({**observe(), "arguments": sys.argv[1:], "input": len(sys.stdin.read())}))
