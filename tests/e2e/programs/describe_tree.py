"""Prints a directory tree as one line of JSON: the mode, mtime and content hash of each entry."""

import hashlib
import json
import os
import stat
import sys


def describe(root):
    found = {}
    for parent, directories, files in os.walk(root):
        for path in (os.path.join(parent, name) for name in (*directories, *files)):
            status = os.lstat(path)
            content = ""
            if stat.S_ISLNK(status.st_mode):
                content = os.readlink(path)
            elif stat.S_ISREG(status.st_mode):
                with open(path, "rb") as file:
                    content = hashlib.sha256(file.read()).hexdigest()
            found[os.path.relpath(path, root)] = [stat.filemode(status.st_mode), status.st_mtime_ns, content]
    return found


if __name__ == "__main__":
    print(json.dumps(describe(sys.argv[1])))
