"""`make test-pythons`: runs the worker tests on the conda-forge and Debian builds of Python.

The builds differ; for example, conda's omit some `os` functions. Without WEEKLY=1, only the newest Python runs all of
these tests, and the others run just the main path.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path

from taskd.util.system.uv_program import find_uv, uv_variables
from tests.support.conda import conda_python, conda_skip_reason
from tests.support.gate import IS_STRICT, IS_WEEKLY
from tests.support.pins import UV_PINS

PYTHONS = ("3.11", "3.12", "3.13", "3.14", "debian")
NEWEST = "3.14"
MAIN_PATH = ("tests/e2e/test_main_path.py",)
ALL_TESTS = (
    *MAIN_PATH,
    "tests/e2e/test_executor.py",
    "tests/projects/test_on_workers.py",
    "tests/worker/runner",
    "tests/worker/supervisor",
)
ENVIRONMENTS = Path("build/pythons").absolute()


def run_pytest(name: str, arguments: list[str]) -> bool:
    """Install the checkout for one of PYTHONS, run pytest with `arguments`, and return whether it passed."""
    python = Path("/usr/bin/python3") if name == "debian" else conda_python(name, os.uname().machine) / "bin/python3"
    venv = ENVIRONMENTS / name
    for command in (
        ["venv", "--allow-existing", "--python", str(python), str(venv)],
        ["pip", "install", *UV_PINS, "--compile-bytecode", "--python", str(venv), "--editable", ".[dev]"],
    ):
        subprocess.run([find_uv(), "--quiet", *command], env={**uv_variables(), **os.environ}, check=True)
    print(f"== {name}: {python}", flush=True)
    activated = {**os.environ, "PATH": f"{venv / 'bin'}{os.pathsep}{os.environ['PATH']}"}
    return subprocess.run([venv / "bin/pytest", "-r", "sEf", *arguments], env=activated, check=False).returncode == 0


def tests_for(name: str) -> tuple[str, ...]:
    return ALL_TESTS if IS_WEEKLY or name == NEWEST else MAIN_PATH


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", action="append", choices=PYTHONS, help="may be repeated (default: all)")
    parser.add_argument("--jobs", default="2", help="number of tests to run in parallel")
    parser.add_argument("tests", nargs="*")
    options = parser.parse_args()
    if skip_reason := conda_skip_reason():
        if IS_STRICT:
            sys.exit(f"conda-forge's Pythons are missing: {skip_reason}")
        print(f"conda-forge's Pythons are skipped: {skip_reason}")
    names = [name for name in options.python or PYTHONS if name == "debian" or not skip_reason]
    arguments = ["-n", options.jobs, "--dist", "loadfile"]
    if failed := [name for name in names if not run_pytest(name, [*arguments, *(options.tests or tests_for(name))])]:
        sys.exit(f"failed on: {', '.join(failed)}")


if __name__ == "__main__":
    main()
