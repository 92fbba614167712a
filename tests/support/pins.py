"""pip and uv options that install the pinned package versions."""

from pathlib import Path

PINS = Path(__file__).parents[2] / "constraints.txt"
PIP_PINS = (f"--constraint={PINS}",)
UV_PINS = (f"--constraints={PINS}", f"--build-constraints={PINS}")
