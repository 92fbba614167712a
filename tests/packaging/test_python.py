"""Selection of the Python interpreter that `make binary` bundles."""

import subprocess
import sys
import sysconfig
from pathlib import Path

SCRIPT = Path(__file__).parents[2] / "packaging/binary/python.py"


def test_optimized_python_of_same_version_is_preferred(tmp_path: Path) -> None:
    """One interpreter plays both builds, using different sysconfig data."""
    (tmp_path / f"libpython{sysconfig.get_config_var('LDVERSION')}.so.1.0").touch()
    for name, options in (("plain", "'--enable-shared'"), ("fast", "'--enable-shared' '--enable-optimizations'")):
        build = {**sysconfig.get_config_vars(), "LIBDIR": str(tmp_path), "CONFIG_ARGS": options}
        (tmp_path / f"{name}.py").write_text(f"build_time_vars = {build!r}\n")
    optimized_python = tmp_path / f"python{sys.version_info.major}.{sys.version_info.minor}"
    optimized_python.write_text(f'#!/bin/sh\n_PYTHON_SYSCONFIGDATA_NAME=fast exec "{sys.executable}" "$@"\n')
    optimized_python.chmod(0o755)

    def run_selection(build: str) -> str:
        env = {"PATH": str(tmp_path), "HOME": str(tmp_path), "PYTHONPATH": str(tmp_path)}
        env["_PYTHON_SYSCONFIGDATA_NAME"] = build
        return subprocess.check_output([sys.executable, SCRIPT], cwd=tmp_path, env=env, text=True)

    assert run_selection("plain") == f"PYTHON={optimized_python} VENV=build/python\n"
    assert run_selection("fast") == ""

    installed_by_setup = tmp_path / "build/cpython/bin" / optimized_python.name
    installed_by_setup.parent.mkdir(parents=True)
    optimized_python.rename(installed_by_setup)
    assert run_selection("fast") == f"PYTHON={installed_by_setup} VENV=build/python\n"
    installed_by_setup.unlink()
    assert run_selection("plain") == ""
