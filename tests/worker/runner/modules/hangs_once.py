"""A module whose import hangs once: if a marker file exists, it removes the file and blocks."""

import os
import threading

if os.path.exists(marker := os.environ["TASKD_SOCKET"] + ".hang"):
    os.unlink(marker)
    threading.Event().wait()
