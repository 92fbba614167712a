"""Programs that tasks run in tests."""

import os
import sys

PYTHON = "/usr/bin/python3" if os.path.exists("/usr/bin/python3") else sys.executable
# Daemonizes a process (new session, orphaned) and prints its PID.
DAEMON = """
mkfifo up
( (cd .; exec env TERM=x setsid sh -c 'echo $$ > "$1/up"; exec sleep 1000' sh "$TASKD_TASK_DIR" > /dev/null 2>&1) & )
read pid < up; echo $pid
"""
# Like DAEMON, but with an empty environment and / as its working directory.
HIDDEN = DAEMON.replace("cd .", "cd /").replace("env TERM=x", "env -i")
