"""Projects whose package list is in a subdirectory of their git repository."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from taskd.client.draft import TaskDraft
from taskd.client.files.archives import Archives
from taskd.client.files.task_inputs import TaskInputs, collect_inputs
from taskd.client.project import repository
from taskd.client.project.choice import WorkerSystems
from taskd.errors import InvalidRequest
from tests.support.cluster import Cluster
from tests.support.gate import NOT_APPLICABLE
from tests.support.package_index import Index, Taskd, pyproject, wheel, write_files


@pytest.fixture(autouse=True)
def in_code(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    subprocess.run(["git", "init", "-q"], check=True)
    write_files(root, {"code/requirements.txt": "", "data/in.txt": "7"})
    monkeypatch.chdir(root / "code")


def inputs(**options: Any) -> TaskInputs:
    task = TaskDraft.from_options({"project": True, **options})
    return collect_inputs(task, "", (), Archives(), lambda: WorkerSystems(["3.11", "3.12"]))


def assert_only_subdirectory_is_sent(reason: str) -> None:
    task_inputs = inputs()
    (note,) = task_inputs.notes.select_and_mark_shown()
    assert ([file.name for file in task_inputs.sent.files], reason in note) == (["requirements.txt"], True), note


def test_sweep_reads_and_fetches_files_in_sibling_directories(root: Path, taskd: Taskd) -> None:
    write_files(root, {".gitignore": "results", "results/old": ""})
    write_files(root / "code/wheelhouse", dict([wheel("housed", "1.0")]))
    write_files(root, {"code/requirements.txt": "housed"})
    line = 'python -c "import housed" && tee ../results/$n.a $n.a $n.b $n.c < ../data/in.txt'
    pattern = "{../results/{n}.a,{n}.{a..b}}"
    result = taskd("submit", "--wait", "--project", "--each", "n=x,y", "--fetch", pattern, "--shell", line)
    returned = {str(path.relative_to(root)) for path in root.glob("*/?.?")}
    assert returned == {"results/x.a", "results/y.a", "code/x.a", "code/x.b", "code/y.a", "code/y.b"}, result.stderr
    taskd("fetch", "last", "{x,y}.b", "--to", "again")
    assert sorted(os.listdir("again")) == ["x.b", "y.b"]


def test_executor_function_reads_file_in_sibling_directory(root: Path, lab: Cluster) -> None:
    main = "import model, taskd\nwith taskd.Executor(project=True) as pool: print(pool.submit(model.read).result())"
    write_files(root / "code", {"main.py": main, "model.py": "def read(): return open('../data/in.txt').read()"})
    variables = {**os.environ, "TASKD_SOCKET": str(lab.head.socket)}
    assert subprocess.check_output([sys.executable, "main.py"], env=variables, text=True) == "7\n"


def test_venv_and_python_version_file_next_to_requirements_txt_are_used(root: Path, index: Index) -> None:
    index.add("unlisted", "1.0")
    write_files(root, {".python-version": "3.12", "lib/pyproject.toml": pyproject("lib")})
    write_files(root / "code", {".python-version": "3.11", ".venv/pyvenv.cfg": "version = 3.11.1"})
    origin = f'{{"url": "{root.as_uri()}/lib"}}'
    installed = {"unlisted-1.0.dist-info/METADATA": "", "lib-1.0.dist-info/direct_url.json": origin}
    write_files(root / "code/.venv/lib/python3.11/site-packages", installed)
    project = inputs().fields["project"]
    assert (project["pythons"], project["packages"], project["local_packages"][0]["path"]) == (["3.11"], 2, "lib")


def test_large_repository_is_uploaded_only_if_big_files_are_datasets_or_ignored(root: Path) -> None:
    os.truncate(root / "data/in.txt", repository.EXTRA_BYTES_MAX + 1)
    assert_only_subdirectory_is_sent("more than 100 MB")
    assert inputs().notes.select_and_mark_shown() == []
    assert all(inputs(fetch=["../results"]).notes.select_and_mark_shown() for _ in range(2))
    assert inputs(data=["../data"]).start == "code"
    write_files(root, {".taskdignore": "data"})
    assert inputs().start == "code"


def test_only_project_subdirectory_is_uploaded_if_repository_has_too_many_files(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repository, "EXTRA_NAMES_MAX", 3)
    (root / "last").symlink_to("/etc")
    assert_only_subdirectory_is_sent("more than 3 files")


def test_only_project_subdirectory_is_uploaded_if_repository_root_is_home_directory(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(root))
    assert_only_subdirectory_is_sent("your home directory")


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        (".gitignore", "code", "ignores this directory"),
        (".taskdignore", "code", "ignores this directory"),
        ("uv.toml", "find-links = ['data']", "which the workers do not have"),
    ],
)
def test_only_project_subdirectory_is_uploaded_if_repository_root_config_conflicts(
    root: Path, name: str, content: str, reason: str
) -> None:
    write_files(root, {name: content})
    assert_only_subdirectory_is_sent(reason)


@pytest.mark.parametrize("name", ["data", "data/in.txt"])
def test_only_project_subdirectory_is_uploaded_if_repository_has_unreadable_files(root: Path, name: str) -> None:
    (root / name).chmod(0)
    if os.access(root / name, os.R_OK):
        pytest.skip(NOT_APPLICABLE + "this user can read everything")
    assert_only_subdirectory_is_sent("cannot be read")
    (root / name).chmod(0o700)


def test_outside_dependency_error_mentions_symlink_that_prevented_repository_upload(root: Path) -> None:
    (root / "data/all").symlink_to("/etc")
    assert_only_subdirectory_is_sent("data/all points outside")
    write_files(root, {"code/requirements.txt": "-e ../lib", "lib/pyproject.toml": pyproject("lib")})
    with pytest.raises(InvalidRequest, match=r"(?s)is outside of.*data/all points outside"):
        inputs()
