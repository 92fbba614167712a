"""With workers on three Python versions, every eligible worker reproduces the user's packages."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.client import Client
from taskd.client.project import package_list
from taskd.util.system.uv_program import find_uv
from tests.projects.samples import OBSERVER
from tests.support.cluster import Cluster, free_port
from tests.support.conda import conda_python, conda_skip_reason
from tests.support.package_index import Index, Taskd, pyproject, running_index, wheel, write_files

pytestmark = [
    pytest.mark.skipif(bool(conda_skip_reason()), reason=conda_skip_reason()),
    pytest.mark.filterwarnings("ignore:taskd. a worker without Python"),
    pytest.mark.timeout(600),
]
OLD, USER_PYTHON, NEW = ALL = ("3.11", "3.12", "3.13")
EXTRAS = "[project.optional-dependencies]\nplots = ['plain']\nother = ['backport']\n"
WITH_EXTRAS = {"pyproject.toml": pyproject("own", "torch", extra=EXTRAS)}


@pytest.fixture(scope="module")
def pythons() -> dict[str, Path]:
    return {version: conda_python(version) / f"bin/python{version}" for version in ALL}


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory, index: Index, pythons: dict[str, Path]) -> Iterator[Cluster]:
    for name, version in (("plain", "1.0"), ("plain", "2.0"), ("frames", "1.0"), ("backport", "1.0"), ("torch", "2.0")):
        index.add(name, version)
    index.add("frames", "2.0", f"Requires-Python: >={USER_PYTHON}")
    index.add("portable", "1.0", f"Requires-Dist: backport ; python_version < '{USER_PYTHON}'")
    index.add("strict", "1.0", "Requires-Dist: plain<2")
    new_cluster = Cluster(tmp_path_factory.mktemp("lab"))
    new_cluster.env = {**new_cluster.env, "TASKD_NETWORK_MDNS": "false", "UV_DEFAULT_INDEX": index.worker_url}
    address = f"127.0.0.1:{free_port()}"
    new_cluster.add("head", "scheduler", "--listen", address).start()
    for version, python in pythons.items():
        settings = {"PATH": str(python.parent), "TASKD_WORKER_ENVIRONMENT": "PATH,HOME,UV_DEFAULT_INDEX"}
        new_cluster.add(f"has-{version}", "worker", "--join", address, env=settings).start()
    new_cluster.wait_for_workers(len(ALL))
    yield new_cluster
    new_cluster.close()


@pytest.fixture(scope="module")
def cuda() -> Iterator[str]:
    with running_index() as cuda_index:
        cuda_index.add("torch", "2.0+cu118")
        yield cuda_index.url.replace("client", "cu118")


CASES = {  # project files, the user's uv commands, and the Python versions of the eligible workers
    "same-list-everywhere": ({"requirements.txt": "plain"}, ["pip install plain==1.0"], ALL),
    "needs-a-new-python": ({"requirements.txt": "frames"}, ["pip install frames"], (USER_PYTHON, NEW)),
    "needs-a-backport": ({}, ["pip install portable"], (USER_PYTHON, NEW)),
    "pinned-python": ({".python-version": USER_PYTHON}, ["pip install plain"], (USER_PYTHON,)),
    "stale-list": ({"requirements.txt": "plain==1.0"}, ["pip install plain==2.0"], ALL),
    "inconsistent": ({"requirements.txt": "strict"}, ["pip install --no-deps strict plain==2.0"], ALL),
    "local-version": ({"requirements.txt": "--extra-index-url CUDA\ntorch"}, ["pip install -r requirements.txt"], ALL),
    "no-local-version": ({"requirements.txt": "--extra-index-url CUDA\ntorch"}, ["pip install torch"], ALL),
    "index-only-in-the-readme": ({"requirements.txt": "torch"}, ["pip install --default-index CUDA torch"], ALL),
    "extra": (WITH_EXTRAS, ["pip install -r pyproject.toml --extra plots"], ALL),
    "locked-extra-and-more": (WITH_EXTRAS, ["sync --extra plots", "pip install frames"], (USER_PYTHON, NEW)),
    "lock-that-splits": ({"pyproject.toml": pyproject("own", "portable")}, ["sync"], (USER_PYTHON, NEW)),
}


@pytest.mark.parametrize("case", CASES)
def test_every_eligible_worker_has_the_users_packages(
    root: Path, client: Client, pythons: dict[str, Path], cuda: str, case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(package_list, "PYTORCH_INDEX", cuda.removesuffix("cu118"))
    files, commands, eligible_versions = CASES[case]
    write_files(
        root, {"ROOT": "", "observe.py": OBSERVER} | {name: it.replace("CUDA", cuda) for name, it in files.items()}
    )
    for command in (f"venv --python {pythons[USER_PYTHON]}", *commands):
        subprocess.run([find_uv(), "--quiet", *command.replace("CUDA", cuda).split()], check=True)
    observe = ["observe.py", "plain", "frames", "torch", "backport"]
    manual_output = subprocess.check_output([".venv/bin/python", *observe])
    for version in eligible_versions:
        task = client.submit_command(["python", *observe], constraints=[f"node=has-{version}"])
        assert "|".join(f"python.{it}" for it in eligible_versions) in task.info().constraints
        task.result()
        assert task.output() == manual_output


def test_active_venv_is_used_without_manifest_and_unpublished_package_warns_once(
    root: Path, taskd: Taskd, pythons: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("VIRTUAL_ENV", str(root.parent / "elsewhere"))
    wheels = write_files(root.parent / "wheels", dict([wheel("homemade", "1.0"), wheel("asfile", "1.0")]))
    install = f"pip install --find-links {wheels} plain==1.0 homemade {wheels}/asfile-1.0-py3-none-any.whl"
    for command in (f"venv --python {pythons[USER_PYTHON]} ../elsewhere", install):
        subprocess.run([find_uv(), "--quiet", *command.split()], check=True)
    runs = [taskd("run", "--project", "--", "python", "-c", "import asfile, plain; print(plain.VERSION)") for _ in "12"]
    assert [(result.stdout, "not homemade, which no index has" in result.stderr) for result in runs] == [
        ("1.0\n", True),
        ("1.0\n", False),
    ], runs[0].stderr


@pytest.mark.parametrize(("name", "option"), [("fragile", ""), ("brittle", "--extra-index-url INDEX")])
def test_corrupt_uv_cache_does_not_fail_package_installation(
    root: Path, index: Index, lab: Cluster, client: Client, name: str, option: str
) -> None:
    index.add(name, "1.0")
    for other in ("", "plain", "backport"):
        write_files(root, {"requirements.txt": "\n".join([option.replace("INDEX", index.url), name, other])})
        client.submit_command(["python", "-c", f"import {name}"], constraints=[f"node=has-{USER_PYTHON}"]).result()
        if not other:
            (file,) = lab.directory.glob(f"*/worker/cache/downloads-*/uv*/archive-*/*/{name}-*/WHEEL")
            file.write_text("")
            (file.parents[3] / "CACHEDIR.TAG").write_text("")
    assert list(lab.directory.glob("*/worker/cache/downloads-*/filling-*")) == []


def test_task_fails_if_index_package_differs_from_local_one_of_same_name_and_version(
    root: Path, taskd: Taskd, pythons: dict[str, Path]
) -> None:
    wheels = write_files(root.parent / "wheels", dict([wheel("plain", "1.0", reported_version="private")]))
    for command in (f"venv --python {pythons[USER_PYTHON]}", f"pip install --no-index --find-links {wheels} plain"):
        subprocess.run([find_uv(), "--quiet", *command.split()], check=True)
    result = taskd("run", "--project", "--", "python", "-c", "import plain")
    assert (result.returncode, "have unrelated packages" in result.stderr) == (125, True), result.stderr
