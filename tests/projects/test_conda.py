"""The active conda environment is reproduced on workers.

Fake packages test the rules. Real conda-forge packages are used to compare a task with a manual run.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from taskd.client import Client
from taskd.worker.supervisor.shim.conda_environment import Mirrors
from tests.projects.samples import OBSERVER, SETUPTOOLS
from tests.support.cache import cache_directory
from tests.support.cluster import Cluster, cluster
from tests.support.conda import conda_skip_reason
from tests.support.conda_channel import Channel, running_channel
from tests.support.gate import weekly_except
from tests.support.package_index import Index, Taskd, installed_wheels, pyproject, write_files

pytestmark = pytest.mark.skipif(bool(conda_skip_reason()), reason=conda_skip_reason())
PACKAGE_CACHE = cache_directory() / "mamba"


@pytest.fixture(scope="module")
def channel() -> Iterator[Channel]:
    with running_channel() as running:
        yield running


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory, index: Index, channel: Channel) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("lab")
    index.wheels |= installed_wheels("setuptools")
    for name, version in (("alpha", "1.0"), ("alpha", "2.0"), ("beta", "1.0"), ("six", "0.1")):
        index.add(name, version)
    settings = {
        "UV_DEFAULT_INDEX": index.worker_url,
        "CONDARC": channel.settings(directory),
        "TASKD_WORKER_ENVIRONMENT": "PATH,HOME,UV_DEFAULT_INDEX,CONDARC",
        "TASKD_WORKER_SLOTS": "16",
        "HOME": "/proc",
        "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
    }
    with cluster(directory, env=settings) as started_cluster:
        yield started_cluster


@pytest.fixture
def prefix(root: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The active conda environment, initially empty."""
    monkeypatch.setenv("CONDA_PREFIX", str(root.parent / "activated"))
    return root.parent / "activated"


class CondaSample(NamedTuple):
    packages: str
    command: str
    expected: str  # substring of the command's output
    setup_command: str = "true"  # shell command that the user runs in the active environment beforehand
    files: dict[str, str | bytes] = {}  # noqa: RUF012


PYTHON = "python=3.12 pip"
OWN_PACKAGE: dict[str, str | bytes] = {"pyproject.toml": pyproject("own", "six", extra=SETUPTOOLS), "src/own.py": ""}
OWN_ACTIVATION = """cd $CONDA_PREFIX; mkdir -p etc/conda/activate.d
echo "echo hello; export FROM_SCRIPT=$PWD/lib" > etc/conda/activate.d/own.sh
echo '{"env_vars": {"FROM_STATE": "a b"}}' > conda-meta/state"""
SAMPLES = {
    "numpy": CondaSample(f"{PYTHON} numpy", "python observe.py numpy", "site-packages/numpy"),
    "pip-packages": CondaSample(PYTHON, "python observe.py alpha", "alpha 1.0", "pip install alpha==1.0"),
    "pip-replaces-conda": CondaSample(f"{PYTHON} six", "python observe.py six", "six 0.1", "pip install six==0.1"),
    "own-package": CondaSample(
        f"{PYTHON} six", "python observe.py own", "project/src", "pip install -e .", OWN_PACKAGE
    ),
    "old-python-and-a-stale-list": CondaSample(
        "python=3.10 pip",
        "python observe.py alpha",
        "alpha 1.0",
        "pip install alpha==1.0",
        {"requirements.txt": "alpha>1"},
    ),
    "activation-script": CondaSample("proj", "echo 9 48 | cs2cs EPSG:4326 EPSG:3857", "PROJ_DATA=PREFIX/share"),
    "own-activation": CondaSample("pigz", "true", "FROM_SCRIPT=PREFIX/lib\nFROM_STATE=a b", OWN_ACTIVATION),
    "compiled-tools": CondaSample("jq pigz", "which jq; echo '[7]' | pigz | unpigz | jq .[0]", "PREFIX/bin/jq\n7"),
    "r": CondaSample(
        "r-base", "Rscript -e 'set.seed(1); print(svd(matrix(runif(4), 2))$d); .libPaths()'", "PREFIX/lib/R"
    ),
}
# Prints the package builds, the variables that reference or come from the environment, and the command's output.
OBSERVE = """{ cat $CONDA_PREFIX/conda-meta/*.json | grep '^    "sha256"'
env | grep -e "=.*$CONDA_PREFIX" -e ^FROM_ -e ^PROJ_ | grep -v -e ^PATH= -e ^_= -e ^CONDA_PREFIX_ | sort
echo ${PATH%%:*}
eval "$1"; } | sed "s|$CONDA_PREFIX|PREFIX|g"
"""


@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", weekly_except(("pip-packages", "own-activation"), SAMPLES))
def test_task_conda_environment_matches_manual_run(
    root: Path, prefix: Path, index: Index, taskd: Taskd, full_home: Path, name: str
) -> None:
    sample = SAMPLES[name]

    def mamba(*arguments: str) -> str:
        command = ["micromamba", "--root-prefix", str(PACKAGE_CACHE), arguments[0], "-p", str(prefix), *arguments[1:]]
        variables = {name: value for name, value in os.environ.items() if name != "CONDA_PREFIX"}
        return subprocess.check_output(command, text=True, env=variables | {"PIP_INDEX_URL": index.url})

    write_files(
        root, {"ROOT": "", "observe.py": OBSERVER, "observe.sh": OBSERVE, ".gitignore": "*.egg-info", **sample.files}
    )
    mamba("create", "--yes", "--no-pyc", "--channel", "conda-forge", *sample.packages.split())
    mamba("run", "sh", "-c", sample.setup_command)
    manual_output = mamba("run", "sh", "observe.sh", sample.command).removeprefix("hello\n")
    assert sample.expected in manual_output
    for home in ([], ["--env", f"HOME={full_home}"]):
        result = taskd("run", "--project", *home, "--", "sh", "observe.sh", sample.command)
        assert (result.returncode, result.stdout) == (0, manual_output), result.stderr
        assert "packages differ" not in result.stderr
    assert "installs" not in result.stderr


def test_array_downloads_conda_package_once_from_mirror_and_stores_no_channel_token(
    prefix: Path, channel: Channel, lab: Cluster, taskd: Taskd
) -> None:
    channel.record(prefix, "aligner")
    result = taskd("submit", "--project", "--array", "1-16", "--wait", "--", "aligner")
    assert (result.returncode, channel.worker_downloads["aligner"]) == (0, 1), result.stderr
    assert subprocess.run(["grep", "-rlD", "skip", "hunter[23]", lab.head.home], check=False).returncode == 1


@pytest.mark.parametrize(
    "change",
    [
        "echo 'echo wrong' >$tool",
        "printf '#!/bin/sh\\necho X' 1<>$tool",
        "rm $tool",
        "chmod a-x $tool",
        "cp $tool ${tool%/*}/ls",
    ],
)
def test_task_that_modifies_environment_does_not_affect_later_tasks(
    prefix: Path, channel: Channel, client: Client, change: str
) -> None:
    channel.record(prefix, "victim")
    client.submit_command(f"tool=$(which victim); {change}").result()
    later = client.submit_command("victim; ls -d .")
    later.result()
    assert later.output() == b"victim\n.\n"


def test_requirements_txt_adds_python_to_conda_environment_and_retry_keeps_it(
    root: Path, prefix: Path, channel: Channel, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    channel.record(prefix, "kept")
    write_files(root, {"requirements.txt": "beta"})
    task = client.submit_command("kept && python -c 'import beta'")
    task.result()
    monkeypatch.delenv("CONDA_PREFIX")
    task.retry().result()


def test_base_environment_is_used_only_if_project_declares_none(
    root: Path, prefix: Path, channel: Channel, taskd: Taskd
) -> None:
    channel.record(prefix, "basic")
    (prefix / "condabin").mkdir()
    assert taskd("run", "--project", "--", "basic").stdout == "basic\n"
    write_files(root, {"env.yml": "name: reads\ndependencies: [samtools]"})
    result = taskd("run", "--project", "--", "basic")
    assert result.returncode == 127
    assert "`conda env create -n reads -f env.yml` and `conda activate reads`" in result.stderr


def test_worker_with_old_glibc_is_not_selected(prefix: Path, channel: Channel, taskd: Taskd) -> None:
    channel.record(prefix, "future", "__glibc >=2.199,<3.0.a0")
    assert taskd("submit", "--project", "--", "future").returncode == 0
    assert "glibc>=2.199" in taskd("explain", "last").stdout


def test_conda_environment_for_other_os_and_conda_run_command_are_rejected(
    root: Path, prefix: Path, taskd: Taskd
) -> None:
    assert "activate that environment" in taskd("run", "--project", "--", "conda", "run", "-n", "a", "ls").stderr
    write_files(prefix, {"conda-meta/a-1-0.json": json.dumps({"name": "a", "subdir": "osx-arm64"})})
    assert "is for osx-arm64" in taskd("run", "--project", "--", "true").stderr


def test_package_with_wrong_checksum_is_not_installed(prefix: Path, channel: Channel, taskd: Taskd) -> None:
    channel.record(prefix, "swapped")
    channel.add("swapped", output="forged")
    result = taskd("run", "--project", "--", "swapped")
    assert (result.returncode, "SHA256" in result.stderr) == (125, True), result.stderr


@pytest.mark.parametrize(
    ("channel_url", "expected"),
    [
        ("https://conda.anaconda.org/bioconda", "http://alias/bioconda"),
        ("https://conda.anaconda.org/nvidia/label/cuda-12", "http://custom/nvidia/label/cuda-12"),
        ("https://other.example/mirror/conda-forge", "http://mirrored/forge"),
        ("https://repo.anaconda.com/pkgs/main", "http://defaults/main"),
        ("https://private.example/ours", "https://private.example/ours"),
    ],
)
def test_every_mirror_setting_is_honored(channel_url: str, expected: str) -> None:
    mirrors = Mirrors(
        "http://alias/",
        {"nvidia": "http://custom"},
        {"conda-forge": ["http://mirrored/forge"]},
        ["http://defaults/main"],
    )
    assert mirrors.rewrite_url(f"{channel_url}/noarch/a.conda#00") == f"{expected}/noarch/a.conda#00"
