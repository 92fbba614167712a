"""Programs that save checkpoints, each in its own way.

As a script, `savers.py SEED STEPS FILE` works in ./ckpt, and appends the step from which it has started to FILE.

This file needs only the standard library, so that a test can send it with a task.
"""

from __future__ import annotations

import hashlib
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import NamedTuple

PIECES = 3
WORK_S = 4  # between two saves


class Saver(NamedTuple):
    """One way of saving."""

    way: str  # rename, in place, or reopening: the file is opened again for each piece
    files: int
    piece_bytes: int
    piece_s: float  # the pause after each piece but the last
    file_s: float  # the pause between two files
    keeps: int  # how many numbered directories; 0: always the same directory
    has_link: bool
    log: str  # open, reopened, or empty for none

    @classmethod
    def drawn(cls, random: Random) -> Saver:
        way = random.choice(("rename", "in place", "reopening"))
        return cls(
            way,
            files=random.choice((1, 1, 3)),
            piece_bytes=random.choice((10, 300_000)),
            piece_s=random.choice((0.0, 0.4, 1.0 if way == "reopening" else 3.5)),
            file_s=random.choice((0.0, 0.7, 2.0)),
            keeps=random.choice((0, 3)),
            has_link=random.random() < 0.5,
            log=random.choice(("", "open", "reopened")),
        )

    def content(self, step: int, number: int) -> bytes:
        size = PIECES * (self.piece_bytes + step)
        return (b"%d " % step + hashlib.shake_128(b"%d %d" % (step, number)).digest(size))[:size]

    def run(self, top: Path, steps: int, done: int = 0) -> Iterator[float]:
        """Work and save. Yields each pause in seconds."""
        with ExitStack() as stack:
            if self.log == "open":
                stack.enter_context((top / "losses").open("a"))
            for step in range(done + 1, steps + 1):
                yield from self._save(top, step)
                for _ in range(WORK_S):
                    if self.log:
                        with (top / "losses").open("a") as log:
                            print("step", step, file=log)
                    yield 1.0

    def _save(self, top: Path, step: int) -> Iterator[float]:
        directory = top / f"step-{step if self.keeps else 0:04}"
        directory.mkdir(exist_ok=True)
        for number in range(self.files):
            yield self.file_s if number else 0.0
            path = directory / f"part-{number}"
            written = path.with_suffix(".new") if self.way == "rename" else path
            yield from self._write(written, self.content(step, number))
            written.rename(path)
        if self.has_link:
            (top / "latest").unlink(missing_ok=True)
            yield self.file_s / 2
            (top / "latest").symlink_to(directory.name)
        if self.keeps:
            for old in sorted(top.glob("step-*"))[: -self.keeps]:
                shutil.rmtree(old)

    def _write(self, path: Path, content: bytes) -> Iterator[float]:
        size = len(content) // PIECES
        with path.open("wb") as held:
            if self.way == "reopening":
                held.close()
            for start in range(0, len(content), size):
                yield self.piece_s if start else 0.0
                with path.open("ab") as file:
                    file.write(content[start : start + size])


def whole_step(saver: Saver, top: Path) -> int:
    """The step of the newest checkpoint, or 0. Fails if any checkpoint is torn."""
    step = 0
    directories = sorted(top.glob("step-*"))
    for directory in directories:
        contents = [path.read_bytes() for path in sorted(directory.iterdir())]
        step = int(contents[0].split()[0])
        is_whole = contents == [saver.content(step, number) for number in range(saver.files)]
        assert is_whole, f"{directory} is torn: {saver}"
    if saver.has_link and directories:
        assert (top / "latest").resolve() == directories[-1].resolve(), saver
    return step


if __name__ == "__main__":
    drawn = Saver.drawn(Random(int(sys.argv[1])))
    checkpoint = Path("ckpt")
    checkpoint.mkdir(exist_ok=True)
    first = whole_step(drawn, checkpoint)
    with open(sys.argv[3], "a") as starts:
        print(first, file=starts)
    for pause_s in drawn.run(checkpoint, int(sys.argv[2]), first):
        time.sleep(pause_s)
