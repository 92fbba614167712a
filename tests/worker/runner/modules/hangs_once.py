"""Its import never ends if a file exists, and removes that file."""

import os
import threading

if os.path.exists(marker := os.environ["TASKD_SOCKET"] + ".hang"):
    os.unlink(marker)
    threading.Event().wait()
