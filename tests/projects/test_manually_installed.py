"""A task sees the same packages, from the same sources, as an environment that the user set up by following a
README.
"""

import os
import subprocess
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from taskd.client import Client
from taskd.client.project import package_list
from taskd.util.system.uv_program import find_uv
from tests.projects.samples import FLIT, OBSERVER, OWN, Files, script, under_directory
from tests.support.notes import SECOND_PYTHON_NOTE
from tests.support.package_index import (
    Index,
    Taskd,
    installed_wheels,
    pyproject,
    running_index,
    source_files,
    wheel,
    write_files,
)

OBSERVE = ["python", "tools/observe.py", "alpha", "beta", "torch", "kernels", "own"]
OLD_SETUPTOOLS = "setuptools==79.0.1"  # The last version that writes an .egg-link.
COMMIT = "git init -q -b main; git add .; git -c user.name=A -c user.email=a@example.org commit -qm a"


class Readme(NamedTuple):
    files: Files
    commands: str  # run in a shell with the environment activated; CUDA is a placeholder for the URL of PyTorch's index
    expected: str  # substring of the manual run's output
    environment: str = ".venv"
    command: list[str] = OBSERVE


def setup_py(name: str, extra_args: str) -> str:
    return f"from setuptools import setup\nsetup(name='{name}', version='1.0', py_modules=['{name}'], {extra_args})"


def with_torch(files: Files, then: str = "true") -> Readme:
    return Readme(files, f"pip install torch --index-url CUDA; {then}", "torch 2.0+cu121")


LISTED = "pip install -r requirements.txt"
TORCH_SOURCE = (
    "[[tool.uv.index]]\nname = 'cuda'\nurl = 'CUDA'\nexplicit = true\n"
    "[tool.uv.sources]\ntorch.index = 'cuda'\nkernels.index = 'cuda'"
)
WITH_SOURCE: Files = {"pyproject.toml": pyproject("own", "torch", "kernels", extra=TORCH_SOURCE)}
TORCH = {
    "not-declared": with_torch({}),
    "name": with_torch({"requirements.txt": "torch\nbeta"}, LISTED),
    "version": with_torch({"requirements.txt": "torch==2.0"}),
    "stale-version": with_torch({"requirements.txt": "torch==0.4"}),
    "build": with_torch({"requirements.txt": "torch==2.0+cu121"}),
    "frozen": with_torch({}, "pip freeze > requirements.txt"),
    "index-url": with_torch({"requirements.txt": "--index-url CUDA\ntorch"}),
    "extra-index-url": with_torch({"requirements.txt": "--extra-index-url CUDA\ntorch"}),
    "find-links": with_torch({"requirements.txt": "-f CUDA/torch/\ntorch==2.0+cu121"}),
    "by-a-dependency": with_torch({"requirements.txt": "trainer"}, LISTED),
    "pyproject": with_torch({"pyproject.toml": pyproject("own", "torch>=2")}),
    "package": with_torch({"pyproject.toml": pyproject("own", "torch", extra=FLIT), "own.py": OWN}, "pip install -e ."),
    "setup-py": with_torch(
        {"setup.py": setup_py("own", "install_requires=['torch']"), "own.py": OWN}, "pip install -e ."
    ),
    "source-of-uv": with_torch(WITH_SOURCE),
    "lock-file": with_torch(WITH_SOURCE, "uv sync"),
    "script": with_torch(script(f"dependencies = ['torch', 'kernels', 'alpha<2']\n{TORCH_SOURCE}"))._replace(
        command=["python", "main.py", "torch"]
    ),
    "environment-outside": with_torch({"requirements.txt": "torch"})._replace(environment="../shared"),
}

# The index serves different code as alpha 1.0.
ALPHA = {"setup.py": setup_py("alpha", "zip_safe=False"), "alpha.py": OWN}
IN_SRC = {"setup.py": setup_py("alpha", "zip_safe=False, package_dir={'': 'src'}"), "src/alpha.py": OWN}
FORK = under_directory("fork", {"pyproject.toml": pyproject("alpha", extra=FLIT), "alpha.py": OWN})
OTHERS = {
    "fork-of-a-declared-package": Readme({**FORK, "requirements.txt": "alpha==2.0"}, "pip install ./fork", "alpha own"),
    "fork-of-a-locked-package": Readme(
        {**FORK, "pyproject.toml": pyproject("own", "alpha")}, "uv sync; pip install ./fork", "alpha own"
    ),
    "fork-and-an-environment-outside": Readme(
        {**FORK, "requirements.txt": "alpha"}, "pip install ./fork", "alpha own", "../shared"
    ),
    "locked-fork-and-an-environment-outside": Readme(
        {**FORK, "pyproject.toml": pyproject("own", "alpha")}, "uv lock; pip install ./fork", "alpha own", "../shared"
    ),
    "dependency-removed-on-purpose": Readme(
        {"requirements.txt": "trainer"}, "pip install --no-deps trainer", "torch is missing"
    ),
}
READMES = {f"torch-{name}": readme for name, readme in TORCH.items()} | OTHERS


@pytest.fixture(scope="module")
def cuda(index: Index) -> Iterator[str]:
    """The URL of an index like PyTorch's, whose torch has different dependencies than the public one."""
    index.wheels |= installed_wheels("setuptools", "wheel", "flit-core", "pip")
    index.wheels.update([wheel("alpha", "1.0"), wheel("alpha", "2.0"), wheel("beta", "1.0"), wheel("cublas", "1.0")])
    index.add("torch", "2.0", "Requires-Dist: alpha", "Requires-Dist: cublas")
    index.add("trainer", "1.0", "Requires-Dist: torch")
    with running_index() as cuda_index:
        cuda_index.add("torch", "2.0+cu121", "Requires-Dist: alpha", "Requires-Dist: kernels")
        cuda_index.wheels.update([wheel("alpha", "1.0"), wheel("kernels", "1.0")])
        yield cuda_index.url.replace("client", "cu121")


@pytest.fixture(autouse=True)
def with_cuda(cuda: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(package_list, "PYTORCH_INDEX", cuda.removesuffix("cu121"))


@pytest.mark.parametrize("readme", READMES.values(), ids=READMES)
def test_task_has_same_packages_as_user_environment(client: Client, cuda: str, readme: Readme, monkeypatch) -> None:
    monkeypatch.setenv("VIRTUAL_ENV", os.path.abspath(readme.environment))
    manual_output = _run_manually(readme, cuda)
    assert _run_as_task(client, readme.command) == (manual_output, [])


@pytest.fixture(scope="module")
def old_setuptools(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, downloaded before other fixtures redirect pip to the tests' index."""
    directory = tmp_path_factory.mktemp("setuptools")
    subprocess.run([sys.executable, "-m", "pip", "download", "-qq", f"--dest={directory}", OLD_SETUPTOOLS], check=True)
    return next(directory.iterdir())


@pytest.mark.parametrize("is_old", [False, True], ids=["current-setuptools", "old-setuptools"])
def test_package_installed_by_setup_py_develop_comes_from_project(
    client: Client, index: Index, cuda: str, old_setuptools: Path, is_old: bool
) -> None:
    setuptools = "setuptools"
    if is_old:
        index.wheels[old_setuptools.name] = old_setuptools.read_bytes()
        setuptools = OLD_SETUPTOOLS
    commands = f"uv pip install pip {setuptools}; python setup.py develop"
    manual_output = _run_manually(Readme({**ALPHA}, commands, "alpha own"), cuda)
    assert _run_as_task(client) == (manual_output, [])


def test_declared_package_missing_from_local_venv_is_added_without_dropping_others(client: Client, cuda: str) -> None:
    _run_manually(with_torch({"requirements.txt": "torch\nbeta"}), cuda)
    output, notes = _run_as_task(client)
    assert "[('alpha', '1.0'), ('beta', '1.0'), ('kernels', '1.0'), ('torch', '2.0+cu121')]" in output
    assert [note.rpartition(": ")[2] for note in notes] == ["also beta, which the project needs"]


@pytest.mark.parametrize(
    ("commands", "reason", "is_rejected"),
    [
        ("cd ../fork; python setup.py install", "reinstall it with pip", True),
        ("pip install -e ../fork", "yours is from file://", False),
    ],
)
def test_warning_about_package_installed_from_outside_project_suggests_working_fix(
    taskd: Taskd, cuda: str, commands: str, reason: str, is_rejected: bool
) -> None:
    files = {**under_directory("../fork", ALPHA), "requirements.txt": "alpha"}
    _run_manually(Readme(files, f"uv pip install setuptools; {commands}", "", command=["true"]), cuda)
    for _ in range(2):
        result = taskd("run", "--project", "--", *OBSERVE)
        assert (result.returncode != 0, reason in result.stderr) == (is_rejected, True), result.stderr
    manual_output = _run_manually(Readme({}, "cp -r ../fork .; pip install ./fork", "alpha own"), cuda)
    result = taskd("run", "--project", "--", *OBSERVE)
    assert (result.stdout, "index" in result.stderr) == (manual_output, False), result.stderr


@pytest.mark.parametrize(
    "files",
    [{"pyproject.toml": pyproject("alpha", extra=FLIT)}, {**IN_SRC, "requirements.txt": "-e ."}],
    ids=["pyproject", "setup-py"],
)
def test_published_version_of_project_is_used_if_user_installed_it(client: Client, cuda: str, files: Files) -> None:
    manual_output = _run_manually(Readme({**files, "src/alpha.py": OWN}, "pip install alpha==1.0", "alpha 1.0"), cuda)
    output, (note,) = _run_as_task(client)
    assert output == manual_output
    assert "gets alpha from an index, but the project has a package of that name" in note


def test_editable_git_dependency_is_pinned_to_its_commit_and_warns_once_modified(
    root: Path, client: Client, cuda: str
) -> None:
    install = f"pip install -e 'git+{root.parent.as_uri()}/upstream#egg=alpha&subdirectory=code'"
    _run_manually(
        Readme(under_directory("../upstream/code", ALPHA), f"(cd ../upstream; {COMMIT}); {install}", "alpha own"), cuda
    )
    output, notes = _run_as_task(client)
    assert ("alpha own" in output, notes) == (True, [])
    write_files(root, {".venv/src/alpha/code/alpha.py": ""})
    assert "not alpha, which workers cannot get" in _run_as_task(client)[1][0]


def test_dependency_from_system_site_packages_is_included(client: Client, cuda: str) -> None:
    commands = "pip install --no-deps trainer; sed -i s/false/true/ .venv/pyvenv.cfg"
    _run_manually(Readme({"requirements.txt": "trainer"}, commands, "", command=["true"]), cuda)
    assert "torch 2.0" in _run_as_task(client)[0]


def test_project_without_environment_ignores_worker_user_site(taskd: Taskd, full_home: Path) -> None:
    command = [
        "--env",
        f"HOME={full_home}",
        "--",
        os.path.realpath(sys.executable),
        "-c",
        "import own; print(own.VERSION)",
    ]
    assert taskd("run", *command).stdout == "99.0\n"
    assert "No module named 'own'" in taskd("run", "--project", *command).stderr
    assert taskd("run", "--project", "--env", "PYTHONNOUSERSITE=", *command).stdout == "99.0\n"


@pytest.mark.parametrize("reference", ["", "@main", "@latest"])
def test_git_dependency_resolves_to_current_commit(root: Path, client: Client, reference: str) -> None:
    upstream = root.parent / "upstream"
    write_files(root, {"requirements.txt": f"moved @ git+{upstream.as_uri()}{reference}"})
    for value in "12":
        write_files(upstream, {**source_files("moved", value)})
        subprocess.run(f"{COMMIT}; git tag -f latest", cwd=upstream, shell=True, check=True)
        assert _run_as_task(client, ["python", "-c", "import moved; print(moved.VERSION)"]) == (f"{value}\n", [])


def test_url_dependency_resolves_to_current_file(root: Path, index: Index, client: Client) -> None:
    index.uncacheable.add("nightly")
    write_files(root, {"requirements.txt": f"nightly @ {index.url}/nightly/nightly-1.0-py3-none-any.whl"})
    for value in "12":
        index.wheels.update([wheel("nightly", "1.0", reported_version=value)])
        assert _run_as_task(client, ["python", "-c", "import nightly; print(nightly.VERSION)"]) == (f"{value}\n", [])


def _run_manually(readme: Readme, cuda: str) -> str:
    """Set up the project in the current directory as the README says, and return the output of its command."""
    files: Files = {name: str(text).replace("CUDA", cuda) for name, text in readme.files.items()}
    write_files(
        Path.cwd(), {"ROOT": "", "tools/observe.py": OBSERVER, ".gitignore": "*.egg-info\nbuild\ndist\n", **files}
    )
    lines = f"""
        uv() {{ {find_uv()} "$@"; }}
        pip() {{ {sys.executable} -m pip --python "$VIRTUAL_ENV" "$@"; }}
        export PIP_INDEX_URL=$UV_DEFAULT_INDEX
        {sys.executable} -m venv --without-pip {readme.environment}
        . {readme.environment}/bin/activate
        ({readme.commands.replace("CUDA", cuda)}) >&2
        "$@"
    """
    output = subprocess.check_output(["bash", "-ec", lines, "readme", *readme.command], text=True, timeout=120)
    assert readme.expected in output
    return output


def _run_as_task(client: Client, command: list[str] = OBSERVE) -> tuple[str, list[str]]:
    """Run the command as a task, and return its output and the warnings issued at submission."""
    with warnings.catch_warnings(record=True) as notes:
        warnings.simplefilter("always")
        warnings.filterwarnings("ignore", SECOND_PYTHON_NOTE)
        task = client.submit_command(command)
    task.result()
    return task.output().decode(), [str(note.message) for note in notes if "not sent" not in str(note.message)]
