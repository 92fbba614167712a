"""`python -m tests.line_coverage COMMAND...` runs a command and reports the lines of taskd that no process executed.

Every process of this virtual environment is recorded during the run, so do not edit taskd meanwhile. Not recorded: the
standalone executable, installations on booted machines, and interpreters started with -S, such as the Slurm commands.
"""

import marshal
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from coverage import Coverage

ROOT = Path(__file__).parents[2]
DIRECTORY = ROOT / "build/coverage"


def main() -> int:
    spans = prepare()
    with recording():
        exit_code = subprocess.call(sys.argv[1:])
    report(spans)
    return exit_code


def prepare() -> dict[str, slice]:
    """Create the `hits` file, with one byte per source line, and return each module's slice of it."""
    spans = {}
    size = 0
    for path in sorted(ROOT.glob("taskd/**/*.py")):
        line_count = len(path.read_bytes().splitlines())
        spans[str(path)] = slice(size, size + line_count + 1)  # Lines are numbered from 1.
        size += line_count + 1
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    DIRECTORY.mkdir(parents=True)
    (DIRECTORY / "offsets").write_bytes(marshal.dumps({path: span.start for path, span in spans.items()}))
    (DIRECTORY / "hits").write_bytes(bytes(size))
    (DIRECTORY / "hits").chmod(0o666)  # Tasks run as other users.
    return spans


@contextmanager
def recording() -> Iterator[None]:
    """Install a .pth hook that starts the recorder in every new interpreter of this virtual environment."""
    module = Path(sysconfig.get_path("purelib"), "_line_recorder.py")
    hook = module.with_suffix(".pth")
    shutil.copy(Path(__file__).with_name("recorder.py"), module)
    hook.write_text(f"import {module.stem}; {module.stem}.start({str(DIRECTORY)!r})\n")
    try:
        yield
    finally:
        hook.unlink()
        module.unlink()


def report(spans: dict[str, slice]) -> None:
    hits = (DIRECTORY / "hits").read_bytes()
    coverage = Coverage(data_file=DIRECTORY / "data")
    for path, span in spans.items():
        lines = [line for line, is_hit in enumerate(hits[span]) if is_hit]
        coverage.get_data().add_lines({path: lines})
    with (DIRECTORY / "missing.txt").open("w") as file:
        percent = coverage.report(show_missing=True, skip_covered=True, file=file)
    print(f"{percent:.1f} % of statements covered. Missed lines are listed in {file.name}.")


if __name__ == "__main__":
    sys.exit(main())
