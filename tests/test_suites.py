"""The release gate: it runs every suite, reports every failure, and reuses only results that still hold."""

import getpass
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.suites import NARROWING_VARIABLES

ROOT = Path(__file__).parents[1]
MAKEFILE = """
good:
\t@echo "STRICT=$$STRICT" >> build/runs; echo '2 passed, 1 skipped in 0.1s'
bad:
\t@test -e build/fixed || { echo the cause; echo 'FAILED a.py::one'; echo 'ERROR a.py::two'; false; }
hangs:
\t@test -e build/fixed || { echo an early failure; exec cat build/pipe; }
edits:
\t@touch new
"""


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for inherited in ("STRICT", "WEEKLY", *NARROWING_VARIABLES):
        monkeypatch.delenv(inherited, raising=False)
    Path("Makefile").write_text(MAKEFILE)
    Path(".gitignore").write_text("build\n")
    Path("build").mkdir()
    assert run("git", "init").returncode == 0
    commit()


def run(*command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def commit() -> None:
    run("git", "add", ".")
    author = ("-c", "user.name=test", "-c", "user.email=test@example.org")
    assert run("git", *author, "commit", "--no-gpg-sign", "--allow-empty", "--message=Change").returncode == 0


def gate(*arguments: str) -> subprocess.CompletedProcess[str]:
    return run(sys.executable, ROOT / "tests/suites.py", *arguments)


def runs() -> list[str]:
    return Path("build/runs").read_text().split()


def test_failing_suite_does_not_stop_later_suites_and_all_failures_are_listed(
    checkout: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MAKEFLAGS", "--ignore-errors")
    completed = gate("bad", "good")
    assert completed.returncode == 1
    assert re.search(
        r"the cause\n.*\nbad +FAILED .*\ngood +ok +\d+ s  2 passed, 1 skipped\n", completed.stdout, re.DOTALL
    )
    assert completed.stdout.endswith("  FAILED a.py::one\n  ERROR a.py::two\n")


def test_rerun_repeats_only_failed_suite_and_reports_earlier_failure(checkout: None) -> None:
    gate("bad", "good")
    Path("build/fixed").touch()
    completed = gate("bad", "good")
    assert (completed.returncode, len(runs())) == (0, 1)
    (log,) = re.findall("bad failed in run 1 of 2: (.*)", completed.stdout)
    assert "the cause" in Path(log).read_text()


def test_interrupted_release_gate_resumes_without_rerunning_passed_suites(checkout: None) -> None:
    os.mkfifo("build/pipe")
    command = [sys.executable, ROOT / "tests/suites.py", "good", "hangs"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as first, open("build/pipe", "w"):
        first.terminate()
        assert re.search("good +ok .*\nhangs +not run", first.communicate(timeout=60)[0])
    assert first.returncode == 130
    Path("build/fixed").touch()
    completed = gate("good", "hangs")
    assert (completed.returncode, len(runs())) == (0, 1)
    (log,) = re.findall("hangs was interrupted in run 1 of 2: (.*)", completed.stdout)
    assert "an early failure" in Path(log).read_text()


def test_mount_leaked_by_interrupted_suite_does_not_fail_later_suite(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs_directory = tmp_path / f"pytest-of-{getpass.getuser()}"
    for number in range(4):  # pytest prunes all but the last three.
        (runs_directory / f"pytest-{number}/disk").mkdir(parents=True)
    (tmp_path / "test_later.py").write_text("def test_later(tmp_path): pass")
    monkeypatch.setenv("PYTEST_DEBUG_TEMPROOT", str(tmp_path))
    mount = ("unshare", "--mount", "sh", "-c", f'mount -t tmpfs none {runs_directory}/pytest-0/disk && "$@"', "sh")
    if run(*mount, "true").returncode:
        pytest.skip("this user cannot mount file systems")
    completed = run(*mount, sys.executable, "-m", "pytest", "-c", ROOT / "pyproject.toml", tmp_path / "test_later.py")
    assert completed.returncode == 0, completed.stdout + completed.stderr


def test_suite_never_runs_concurrently_with_itself(checkout: None) -> None:
    os.mkfifo("build/pipe")
    with subprocess.Popen([sys.executable, ROOT / "tests/suites.py", "hangs"]) as first, open("build/pipe", "w"):
        Path("build/fixed").touch()
        assert "already running" in gate("hangs").stderr
        first.kill()
        first.wait()
        assert "already running" in gate("hangs").stderr
        assert gate("good").returncode == 0


def test_make_test_all_rejects_directory_name_as_suite_name() -> None:
    assert "unknown suite: tests" in run("make", "--dry-run", "-C", ROOT, "test-all", "SUITES=tests").stderr


def test_suite_result_is_reused_only_for_same_git_commit_and_options(
    checkout: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ARGS", "-k one")
    gate("good")
    assert "unset ARGS" in gate("--strict", "good").stderr
    monkeypatch.delenv("ARGS")
    gate("good")
    gate("--strict", "good")
    commit()
    gate("--strict", "good")
    gate("--strict", "--fresh", "good")
    assert runs() == ["STRICT="] * 2 + ["STRICT=1"] * 3


def test_suite_results_are_not_reused_with_uncommitted_changes(checkout: None) -> None:
    assert "its result is discarded" in gate("good", "edits").stderr
    assert "uncommitted changes" in gate("--strict", "good").stderr
    gate("good")
    gate("good")
    assert len(runs()) == 3


@pytest.mark.parametrize(
    ("mode", "counts"),
    [
        ("STRICT=", "4 skipped, 1 deselected"),
        ("STRICT=1", "1 failed, 1 skipped, 1 deselected, 2 errors"),
        ("WEEKLY=1", "1 passed, 4 skipped"),
    ],
)
def test_strict_mode_fails_skipped_tests_and_weekly_mode_enables_weekly_tests(
    checkout: None, mode: str, counts: str
) -> None:
    Path("pytest.ini").write_text("[pytest]\nmarkers = weekly\naddopts = -q --continue-on-collection-errors")
    Path("test_module.py").write_text("import pytest\npytest.importorskip('missing')")
    Path("test_cases.py").write_text(
        "import pytest\n"
        "def test_call(): pytest.skip('no tool')\n"
        "def test_root(): pytest.skip('not applicable: root')\n"
        "@pytest.mark.skip(reason='no tool')\ndef test_mark(): ...\n"
        "@pytest.mark.weekly\ndef test_matrix(): ...\n"
    )
    variables = (mode, f"PYTHONPATH={ROOT}", "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1")
    assert (
        f"\n{counts} in " in run("env", *variables, sys.executable, "-m", "pytest", "-p", "tests.support.gate").stdout
    )


def test_makefile_lists_every_suite() -> None:
    makefile = (ROOT / "Makefile").read_text().replace("\\\n", "")
    (listed,) = re.findall(r"^ALL_SUITES = (.*)", makefile, re.MULTILINE)
    targets = set(re.findall(r"^(test[a-z-]*):", makefile, re.MULTILINE))
    assert targets - set(listed.split()) == {"test-all", "test-sample", "test-weekly"}
