"""`make test-pythons`: runs the main suite and the worker tests on the newest supported Python.

The other suites run on the version in .python-version, for which all development dependencies have builds.
"""

import argparse
import os
import subprocess
import sys
from pathlib import Path

from taskd.util.system.uv_program import find_uv, uv_variables
from tests.support.conda import conda_python, conda_skip_reason
from tests.support.gate import IS_STRICT
from tests.support.pins import UV_PINS

NEWEST = "3.15"
VENV = Path("build/pythons", NEWEST).absolute()
MAIN_SUITE = ("-m", "not slow")
WORKER_TESTS = (
    "tests/e2e/test_executor.py",
    "tests/e2e/test_executor_pool_parity.py",
    "tests/projects/test_on_workers.py",
    "tests/worker/runner",
    "tests/worker/supervisor",
)


def install_checkout() -> None:
    python = conda_python(NEWEST, os.uname().machine) / "bin/python3"
    for command in (
        ["venv", "--allow-existing", "--python", str(python), str(VENV)],
        ["pip", "install", *UV_PINS, "--compile-bytecode", "--python", str(VENV), "--editable", ".[dev]"],
    ):
        subprocess.run([find_uv(), "--quiet", *command], env={**uv_variables(), **os.environ}, check=True)


def run_pytest(*arguments: str) -> int:
    activated = {**os.environ, "PATH": f"{VENV / 'bin'}{os.pathsep}{os.environ['PATH']}"}
    return subprocess.call([VENV / "bin/pytest", "-r", "sEf", "--dist", "loadfile", *arguments], env=activated)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", default="2", help="number of tests to run in parallel")
    parser.add_argument("tests", nargs="*")
    options = parser.parse_args()
    if skip_reason := conda_skip_reason():
        print(f"cannot install Python {NEWEST}: {skip_reason}")
        return 1 if IS_STRICT else 0
    install_checkout()
    selections = [options.tests] if options.tests else [MAIN_SUITE, WORKER_TESTS]
    return max(run_pytest("-n", options.jobs, *selection) for selection in selections)


if __name__ == "__main__":
    sys.exit(main())
