"""The release gate: it runs every suite, reports every failure, and reuses only results that still hold."""

import fnmatch
import getpass
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.suite_inputs import ENTRY_POINTS, checkout_files, inputs_digest, inputs_of
from tests.support.queue_tests import OUTSIDE_QUEUE

ROOT = Path(__file__).parents[2]
MAKEFILE = """
.PHONY: docs
good:
\t@echo "STRICT=$$STRICT" >> build/runs; echo '2 passed, 1 skipped in 0.1s'
bad:
\t@test -e build/fixed || { echo the cause; echo 'FAILED a.py::one'; echo 'ERROR a.py::two'; false; }
hangs:
\t@test -e build/fixed || { echo an early failure; exec cat build/pipe; }
edits:
\t@touch new
docs:
\t@echo docs >> build/runs
sim:
\t@echo sim >> build/runs; test ! -e build/edit || echo edited >> docs/page.md
"""


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for inherited in ("STRICT", "WEEKLY", "ARGS", "N", "PYTEST_ADDOPTS", "SEEDS", "VENV"):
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


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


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
        r"the cause\n.*\nbad +FAILED .*\ngood +ok +\d+ s  new +2 passed, 1 skipped\n", completed.stdout, re.DOTALL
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


def test_suite_result_is_reused_only_for_same_options(checkout: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ARGS", "-k one")
    gate("good")
    assert "unset ARGS" in gate("--strict", "good").stderr
    monkeypatch.delenv("ARGS")
    gate("good")
    gate("--strict", "good")
    commit()
    assert re.search(r"good +ok +\d+ s  reused +2 passed", gate("good").stdout)
    gate("--strict", "good")
    gate("--strict", "--fresh", "good")
    assert runs() == ["STRICT="] * 2 + ["STRICT=1"] * 2


def test_suite_result_is_not_reused_with_another_python(checkout: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VENV", "build/venv")
    gate("good")
    write({"build/venv/bin/python": "#!/bin/sh\necho Python 4"})
    Path("build/venv/bin/python").chmod(0o755)
    gate("good")
    gate("good")
    assert len(runs()) == 2


def test_pass_is_not_reused_after_later_failure(checkout: None) -> None:
    Path("build/fixed").touch()
    gate("bad")
    Path("build/fixed").unlink()
    gate("--weekly", "bad")
    assert gate("bad").returncode == 1


def test_results_are_not_reused_outside_git_checkout(checkout: None) -> None:
    Path(".git").rename("build/git")
    assert (gate("good").returncode, gate("good").returncode, len(runs())) == (0, 0, 2)


def test_result_is_discarded_if_inputs_change_while_suite_runs(checkout: None) -> None:
    assert "its result is discarded" in gate("edits").stderr
    assert "uncommitted changes" in gate("--strict", "good").stderr
    Path("new").unlink()
    assert "its result is discarded" in gate("edits").stderr


def test_edit_reruns_only_suites_that_can_see_it(checkout: None) -> None:
    write({"docs/page.md": "", "tests/sim/__main__.py": ""})
    gate("docs", "sim", "good")
    write({"docs/page.md": "edited"})
    assert gate("docs", "sim", "good").returncode == 0
    assert runs() == ["docs", "sim", "STRICT=", "docs", "STRICT="]


@pytest.mark.parametrize(
    ("option", "message"), [("--fresh", "the inputs of docs changed"), ("--strict", "the checkout changed during sim")]
)
def test_gate_fails_if_inputs_of_finished_suite_change(checkout: None, option: str, message: str) -> None:
    write({"docs/page.md": "", "tests/sim/__main__.py": "", "build/edit": ""})
    commit()
    completed = gate(option, "docs", "sim")
    assert (completed.returncode, message in completed.stderr) == (1, True)


@pytest.mark.parametrize(
    ("change", "is_input"),
    [
        ("echo more >> taskd/a.py", True),
        ("chmod +x taskd/a.py", True),
        ("mv taskd/a.py taskd/b.py", True),
        ("rm taskd/a.py", True),
        ("ln -sf b link", True),
        ("touch unclassified", True),
        ("mkdir tests/new; touch tests/new/helper.py", True),
        ("touch tests/conftest.py", True),
        ("touch build/ignored taskd/a.py", False),
        ("touch tests/test_other.py", False),
        ("git rm --cached taskd/a.py", False),
    ],
)
def test_digest_changes_only_with_inputs(checkout: None, change: str, is_input: bool) -> None:
    write({"taskd/a.py": "", "tests/sim/__main__.py": ""})
    Path("link").symlink_to("a")
    commit()
    before = inputs_digest("sim")
    assert run("sh", "-ec", change).returncode == 0
    assert (inputs_digest("sim") != before) == is_input


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import tests.faults.lab", "tests/faults/lab.py"),
        ("def late(): from tests.faults import lab", "tests/faults/lab.py"),
        ("from ..faults import lab", "tests/faults/lab.py"),
        ("import tests.faults.lab", "tests/faults/conftest.py"),
        ("import tests.support.guide", "docs/how-to/page.md"),
        ("run(['python', '-m', 'tests.faults'])", "tests/faults/__main__.py"),
        ("PROGRAM = 'from tests.faults import clocks, lab'", "tests/faults/lab.py"),
        ("Path(__file__).with_name('program.py')", "tests/sim/program.py"),
        ("ROOT / 'docs' / 'how-to/page.md'", "docs/how-to/page.md"),
        ("ROOT / 'docs' / name", "docs/how-to/page.md"),
        ("ROOT / f'docs/how-to/pa{rest}'", "docs/how-to/page.md"),
        ("ROOT.glob('docs/**/*.md')", "docs/how-to/page.md"),
        ("HERE / '../../docs/how-to'", "docs/how-to/page.md"),
        ("os.path.join(root, 'docs', name)", "docs/how-to/page.md"),
        ("run('cat /mnt/checkout/docs/how-to/page.md')", "docs/how-to/page.md"),
        ("run('pytest tests/test_one.py::test_case')", "tests/test_one.py"),
        ("not Python !", "docs/how-to/page.md"),
    ],
)
def test_suite_depends_on_files_that_its_code_imports_or_names(checkout: None, source: str, expected: str) -> None:
    write({expected: "", "tests/faults/lab.py": "", "tests/support/guide.py": "read('docs/how-to/page.md')"})
    write({"tests/sim/__main__.py": f'"""Only mentions {expected}."""'})
    assert expected not in inputs_of("sim", checkout_files())
    write({"tests/sim/__main__.py": source})
    assert expected in inputs_of("sim", checkout_files())


def test_slow_suite_depends_on_modules_that_can_contain_slow_tests(checkout: None) -> None:
    slow = {
        "tests/e2e/test_any.py": "",
        "tests/quick/test_marked.py": "pytest.mark." + "sampled",
        "tests/quick/test_marked_by_helper.py": "from tests.quick import cases",
    }
    others = {"tests/quick/test_unmarked.py": "", "tests/php/test_separate.py": ""}
    settings = "[tool.pytest.ini_options]\ntestpaths = ['tests/quick']\nnorecursedirs = ['php']"
    write({**slow, **others, "tests/quick/cases.py": "pytest.mark." + "slow", "pyproject.toml": settings})
    assert inputs_of("test-slow", checkout_files()) & {*slow, *others} == {*slow}


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="requires a git checkout")
@pytest.mark.parametrize("suite", ENTRY_POINTS)
def test_entry_points_cover_what_the_make_target_runs(suite: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    files = checkout_files()
    entries = [fnmatch.filter(files, pattern) for pattern in ENTRY_POINTS[suite]]
    assert all(entries), "a pattern matches no file"
    (recipe,) = re.findall(rf"^{suite}:.*\n((?:\t.*\n)+)", Path("Makefile").read_text(), re.MULTILINE)
    for is_module, word in re.findall(r"(-m )?(?<![\w/])((?:bench|docs|examples|tests)\b[\w./]*)", recipe):
        pattern = rf"{word.replace('.', '/')}(/__main__)?\.py" if is_module else rf"{word}(/(.*/)?test_\w+\.py)?"
        executed = {name for name in files if re.fullmatch(pattern, name)}
        assert executed <= set().union(*entries), word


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


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="requires a git checkout")
def test_editing_one_test_reruns_only_suites_that_can_run_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    files = checkout_files()
    slow, quick = "tests/e2e/test_bash_parity.py", "tests/daemon/test_addresses.py"
    assert {slow, quick} <= files
    assert inputs_of("test-daemons", files) & {slow, quick} == {slow}
    assert inputs_of("test-postgres", files) & {slow, quick} == set()


def test_makefile_lists_every_suite() -> None:
    makefile = (ROOT / "Makefile").read_text().replace("\\\n", "")
    (listed,) = re.findall(r"^ALL_SUITES = (.*)", makefile, re.MULTILINE)
    targets = set(re.findall(r"^(test[a-z-]*):", makefile, re.MULTILINE))
    assert targets - set(listed.split()) == {
        "test-all", "test-queue", "test-queue-faults", "test-queue-guides", "test-sample", "test-weekly",
    }  # fmt: skip


def test_every_pattern_outside_the_queue_gate_matches_a_test() -> None:
    names = [str(path.relative_to(ROOT / "tests")) for path in ROOT.glob("tests/**/test_*.py")]
    assert [it for patterns in OUTSIDE_QUEUE.values() for it in patterns if not fnmatch.filter(names, it)] == []
