"""A module that calls `sys.exit` on import, like a script."""

import sys

sys.exit("this is no module")
