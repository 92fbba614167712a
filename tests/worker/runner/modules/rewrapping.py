"""Wraps its standard streams at import, as programs do to choose an encoding."""

import io
import sys

sys.stdout = io.TextIOWrapper(sys.stdout.buffer, "utf-8")
sys.stderr = io.TextIOWrapper(sys.stderr.detach(), "utf-8")
