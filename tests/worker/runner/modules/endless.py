"""A module whose import hangs."""

import time

time.sleep(1000)
