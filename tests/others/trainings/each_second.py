"""Writes one file per second, skipping files that already exist."""

from pathlib import Path

import pace

Path("frames").mkdir(exist_ok=True)
frames = [Path(f"frames/{number}") for number in range(300)]
for number, frame in enumerate(frames):
    if not frame.exists():
        pace.begin(number)
        frame.write_text(f"frame {number}\n")
Path("film.txt").write_text("".join(frame.read_text() for frame in frames))
