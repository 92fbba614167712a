"""A module that terminates the process that imports it."""

import os
import sys

print("this is the end", file=sys.stderr)
os._exit(5)
