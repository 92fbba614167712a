"""Writes constraints.txt, the versions of all Python packages that tests and releases use: `make pins`.

    python packaging/pins.py [OPTION OF uv pip compile]...
    python packaging/pins.py --check

The check runs before anything is installed, so it needs only the standard library, and no network.
"""

import hashlib
import json
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).parent.parent
PINS = ROOT / "constraints.txt"
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
HEADER = """\
# Written by `make pins` from pyproject.toml. Do not edit it: see "Dependencies" in CONTRIBUTING.md.
# Checksum of the requirements and of the lines below: {checksum}
"""
# No URL, no path, and no local version such as "+cpu": other machines would not find these.
PIN = re.compile(r"[a-z0-9-]+==[a-z0-9.!]+( ; .+)?")
# Packages of the executable that may stay at an older version because of a package that only tests need.
MAY_BE_HELD_BACK = {
    "packaging",  # psij-python, in the extra `others`, accepts nothing after 25.0.
}


def main() -> None:
    if sys.argv[1:] == ["--check"]:
        check()
    else:
        update_pins(sys.argv[1:])


def check() -> None:
    text = PINS.read_text()
    pins = [line for line in text.splitlines() if not line.startswith("#")]
    if text != file_text(pins):
        sys.exit("constraints.txt does not match pyproject.toml; run: make pins")


def update_pins(options: list[str]) -> None:
    pins = resolve("--all-extras", "--group=trainings", *options)
    if unusable := [pin for pin in pins if not PIN.fullmatch(pin)]:
        sys.exit(f"these are not plain versions from PyPI: {', '.join(unusable)}; check which index uv uses here")
    held_back = versions(resolve("--extra=binary", *options)) - versions(pins)
    if unexpected := sorted(pin for pin in held_back if pin.partition("==")[0] not in MAY_BE_HELD_BACK):
        sys.exit(
            f"a test dependency prevents the executable from using {', '.join(unexpected)}: "
            "change that requirement in pyproject.toml, or add to MAY_BE_HELD_BACK in packaging/pins.py"
        )
    PINS.write_text(file_text(pins))


def resolve(*options: str) -> list[str]:
    """Resolve pins for all platforms and supported Pythons. uv keeps the current pins where it can."""
    oldest_python = PYPROJECT["project"]["requires-python"].removeprefix(">=")
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, PINS.name)
        output.write_text(PINS.read_text())
        backend = Path(directory, "backend.txt")
        backend.write_text("\n".join(PYPROJECT["build-system"]["requires"]))
        command = [sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--system-certs"]
        command += ["--universal", f"--python-version={oldest_python}", "--no-header", "--no-annotate"]
        command += [f"--output-file={output}", *options, "pyproject.toml", str(backend)]
        if exit_code := subprocess.call(command, cwd=ROOT):
            sys.exit(exit_code)
        return output.read_text().splitlines()


def versions(pins: list[str]) -> set[str]:
    """The pins without their markers."""
    return {pin.partition(" ;")[0] for pin in pins}


def file_text(pins: list[str]) -> str:
    requirements = [
        PYPROJECT["build-system"]["requires"],
        PYPROJECT["project"]["requires-python"],
        PYPROJECT["project"]["dependencies"],
        PYPROJECT["project"]["optional-dependencies"],
        PYPROJECT["dependency-groups"],
    ]
    checksum = hashlib.sha256(json.dumps([requirements, pins]).encode()).hexdigest()[:16]
    return HEADER.format(checksum=checksum) + "".join(f"{pin}\n" for pin in pins)


if __name__ == "__main__":
    main()
