"""Each sample project observes the same environment as a task as it does when run manually with `uv run` or pip."""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.util.system.uv_program import find_uv
from tests.projects.samples import OBSERVER, SAMPLES, Sample, under_directory
from tests.support.gate import weekly_except
from tests.support.notes import SECOND_PYTHON_NOTE, without_wait_notes
from tests.support.package_index import (
    Index,
    Taskd,
    installed_wheels,
    running_index,
    source_archive,
    source_files,
    wheel,
    write_files,
)

BACKENDS = ("editables", "flit-core", "hatch-vcs", "hatchling", "pdm-backend", "poetry-core", "setuptools-scm")
CI_GATE_SAMPLES = (
    "hatchling",
    "setuptools-namespace",
    "poetry",
    "no-backend",
    "command",
    "own-extension",
    "list-in-a-subdirectory",
    "extra-is-left-out",
    "old-dev-dependencies",
    "workspace-member",
    "path",
    "path-outside",
    "extra-build-dependencies",
    "symbolic-links",
    "no-binary",
    "index-url-for-a-build",
    "explicit-index",
    "explicit-index-of-a-script",
    "installed-src-has-a-dependencys-name",
    "below-own-settings",
    "below-pip",
)


@pytest.fixture(scope="module")
def private(index: Index) -> Iterator[Index]:
    """A second index that serves different files than the first for some names and versions."""
    index.wheels |= installed_wheels("setuptools", "wheel", *BACKENDS)
    index.wheels.update([wheel("alpha", "1.0"), wheel("alpha", "2.0"), wheel("beta", "1.0"), wheel("twin", "1.0")])
    index.wheels.update([wheel("storage", "1.0"), source_archive("storage", "'built'")])
    index.wheels.update([source_archive("scatter", "__import__('alpha').VERSION")])
    index.wheels.update([source_archive("solver", "os.getenv('WITH_GPU') or settings.get('mode')")])
    index.add("strict", "1.0", "Requires-Dist: alpha<2")
    with running_index() as second:
        second.wheels.update([wheel("secret", "1.0"), wheel("alpha", "1.5")])
        second.wheels.update(wheel(name, "1.0", reported_version="private") for name in ("twin", "alpha"))
        yield second


@pytest.mark.parametrize("name", weekly_except(CI_GATE_SAMPLES, SAMPLES))
def test_task_sees_same_python_packages_as_local_uv_or_pip_run(
    root: Path,
    index: Index,
    private: Index,
    taskd: Taskd,
    full_home: Path,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sample = SAMPLES[name]
    files = {"ROOT": "", "tools/observe.py": OBSERVER, ".gitignore": ".venv\n*.egg-info\n_version.py\nuv.lock\n*.so\n"}
    texts = {path: it.replace("PRIVATE", private.url) for path, it in sample.files.items() if isinstance(it, str)}
    _commit(write_files(root, {**files, **sample.files, **texts}))
    monkeypatch.chdir(root / sample.directory)
    command = [*sample.command.split(), *sample.modules.split()]
    task = [
        "run",
        "--project",
        f"--env=HOME={full_home}",
        "--",
        *(["python"] if command[0].endswith(".py") else []),
        *command,
    ]

    # Before the manual run, the client resolves from scratch. After it, there is an environment and possibly a lock
    # file.
    before = [taskd(*task)] if sample.is_listed else []
    # Without an environment, a task gets the workers' oldest Python, which may differ from this one.
    for result in before:
        result.stdout = re.sub(r"cpython-\d+", sys.implementation.cache_tag, result.stdout)
    manual_output = _run_manually(sample, command, root, index)
    after = taskd(*task)

    assert sample.expected in manual_output
    for result in (*before, after):
        if sample.rejection:
            assert (result.returncode, sample.rejection in result.stderr) == (2, True), result.stderr
        else:
            assert (result.returncode, result.stdout) == (0, manual_output), result.stderr
            lines = without_wait_notes(result.stderr).splitlines()
            expected_prefixes = ("taskd: sending", "taskd: worker", SECOND_PYTHON_NOTE)
            unexpected_lines = [line for line in lines if not line.startswith(expected_prefixes)]
            assert unexpected_lines == []


@pytest.mark.parametrize(
    ("files", "variable"),
    [
        pytest.param({"requirements.txt": "-i EXTRA\n./near"}, "UNUSED", id="requirements"),
        pytest.param({"requirements.txt": "-i ${OURS}\n./near"}, "OURS", id="variable-in-requirements"),
        pytest.param({"uv.toml": "[[index]]\nurl = 'EXTRA'"}, "UNUSED", id="uv-toml"),
        pytest.param({"uv.toml": "pip.extra-index-url = ['EXTRA']"}, "UNUSED", id="pip-table"),
        pytest.param({}, "UV_INDEX", id="variable"),
        pytest.param({"ci.toml": "[[index]]\nurl = 'EXTRA'"}, "UV_CONFIG_FILE", id="config-file"),
        pytest.param({"config/uv/uv.toml": "[[index]]\nurl = 'EXTRA'"}, "XDG_CONFIG_HOME", id="user-config"),
        pytest.param({"config/uv/uv.toml": "[[index]]\nurl = 'EXTRA'"}, "XDG_CONFIG_DIRS", id="system-config"),
    ],
)
def test_build_dependency_comes_from_extra_index_despite_cached_same_name(
    root: Path, index: Index, taskd: Taskd, files: dict[str, str], variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def built_version(extra: Index) -> str:
        write_files(root, {name: text.replace("EXTRA", extra.url) for name, text in files.items()})
        paths = {"UV_CONFIG_FILE": "ci.toml", "XDG_CONFIG_HOME": "config", "XDG_CONFIG_DIRS": "config"}
        value = str(root / paths[variable]) if variable in paths else extra.url
        monkeypatch.setenv(variable, value)
        options = ["--project", "--constraint=node=worker1", f"--env={variable}={value}"]
        result = taskd("run", *options, "--", "python", "-c", "import near; print(near.VERSION)")
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    index.add("namesake", "2.0")
    package = source_files("near", "__import__('namesake').VERSION", "namesake")
    write_files(root, {"requirements.txt": "./near", **under_directory("near", package)})
    with running_index() as empty, running_index() as private:
        private.add("namesake", "1.5")
        assert (built_version(empty), built_version(private)) == ("2.0", "1.5")
    assert built_version(private) == "1.5", "a later attempt needs no network"


def _commit(root: Path) -> None:
    git = ["git", "-C", str(root), "-c", "user.name=A", "-c", "user.email=a@example.org"]
    for arguments in ("init", "add .", "commit -m first", "tag v3.4"):
        _output(*git, *arguments.split())


def _run_manually(sample: Sample, command: list[str], root: Path, index: Index) -> str:
    if not sample.install:
        return _output(find_uv(), "run", "--python", sys.executable, *command)
    _output(sys.executable, "-m", "venv", "--without-pip", str(root / ".venv"))
    pip = [sys.executable, "-m", "pip", "--python", str(root / ".venv"), "install", "--no-cache-dir"]
    _output(*pip, "--index-url", index.url, *sample.install.split())
    return _output(str(root / ".venv/bin" / command[0]), *command[1:])


def _output(*command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout
