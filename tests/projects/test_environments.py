"""How a worker builds, shares and repairs project environments."""

import fcntl
import os
import subprocess
import zlib
from functools import partial
from pathlib import Path

import pytest

from taskd.client import Client
from taskd.client.project import environment
from tests.projects.samples import EXTENSION, FLIT, SETUP_EXTENSION, SETUPTOOLS, UV_BUILD, backend
from tests.support.cluster import Cluster, eventually
from tests.support.package_index import Index, Taskd, installed_wheels, pyproject, source_files, wheel, write_files

ON_ONE_WORKER = ("--project", "--constraint", "node=worker1")
LARGE = "1" * 100_000  # uv deduplicates identical files across packages, unless they are small.
# A barrier: exits once argv[1] array tasks have each created a file in the directory argv[2].
BARRIER_SCRIPT = """
import os, sys, time, own
open(f"{sys.argv[2]}/{os.getpid()}", "w").write(sys.prefix)
while len(os.listdir(sys.argv[2])) < int(sys.argv[1]):
    time.sleep(0.05)
assert own.__file__.startswith(os.getcwd())
"""


@pytest.fixture(scope="module", autouse=True)
def backends(index: Index) -> None:
    index.wheels |= installed_wheels("setuptools", "flit-core")


def output_of(client: Client, command: str) -> bytes:
    task = client.submit_command(command, constraints=["node=worker1"])
    task.result(timeout=60)
    return task.output()


def test_concurrent_array_tasks_download_each_package_once(root: Path, index: Index, lab: Cluster) -> None:
    """This includes the build backend. Each array task gets a separate environment that imports the project from its
    own directory.
    """
    index.add("together", "1.0")
    write_files(
        root,
        {
            "pyproject.toml": pyproject("own", "together", extra=FLIT),
            "own.py": "import together",
            "a.py": BARRIER_SCRIPT,
        },
    )
    (barrier_directory := root.parent / "meeting").mkdir()
    index.worker_downloads.clear()
    index.is_open_to_workers.clear()
    with Client(lab.head.socket, project=True, constraints=["node=worker1"]) as client:
        sweep = client.array(["python", "a.py", "16", str(barrier_directory)], numbers="1-16")
        eventually(lambda: index.worker_requests["together"])
        index.is_open_to_workers.set()
        assert sweep.outcome().is_success
    assert len({path.read_text() for path in barrier_directory.iterdir()}) == 16
    assert index.worker_downloads == dict.fromkeys(["together-1.0-py3-none-any.whl", *installed_wheels("flit-core")], 1)


def test_later_runs_need_no_network_and_do_not_grow_the_cache(
    root: Path, index: Index, lab: Cluster, client: Client
) -> None:
    index.add("once", "1.0")
    sources = f"[tool.uv.sources]\ninner.path = 'inner'\n{FLIT}"
    write_files(root, {"pyproject.toml": pyproject("own", "once", "inner", extra=sources), "own.py": "print(0)"})
    write_files(root / "inner", dict(source_files("inner", "open('value').read()"), value="0"))
    run = partial(output_of, client, "python -c 'import once, own, inner; print(inner.VERSION)'")
    assert run() == b"0\n0\n"
    index.is_open_to_workers.clear()
    counts = []
    for edit in "123":
        write_files(root, {"own.py": f"print({edit})", "inner/value": edit})
        assert run() == f"{edit}\n{edit}\n".encode()
        counts.append(sum(len(files) for directory, _, files in os.walk(lab.directory) if "/uv/" in directory))
    assert len(set(counts)) == 1


@pytest.mark.parametrize(
    "damage",
    [
        'echo "VERSION = 0.0  " > "$site/NAME.py"',  # Same size. The file is a link to the one in uv's cache.
        'rm "$site/NAME.py"',
        'rm -r "$VIRTUAL_ENV/lib"',
        'rm "$VIRTUAL_ENV/bin/python"',
        'chmod 0 "$site/NAME.py"',
        'ln -sf /bin/false "$VIRTUAL_ENV/bin/python"',
        'echo "import os; os._exit(3)" > "$site/added.pth"',
        'mkdir "$site/NAME"; touch "$site/NAME/__init__.py"',
    ],
)
def test_task_that_corrupts_environment_does_not_affect_next_task(
    root: Path, index: Index, client: Client, damage: str
) -> None:
    index.add(name := f"damaged{zlib.crc32(damage.encode())}", "1.0")
    write_files(root, {"requirements.txt": name})
    show = f"python -B -c 'import {name}; print({name}.VERSION)'"
    change = f'site=$(echo "$VIRTUAL_ENV"/lib/*/site-packages); {damage.replace("NAME", name)}'
    assert [output_of(client, line) for line in (f"{show}; {change}", show)] == [b"1.0\n"] * 2


def test_corrupted_download_cache_is_repaired(root: Path, index: Index, client: Client) -> None:
    write_files(root, {"pyproject.toml": pyproject("own", "flit-core", extra=FLIT), "own.py": ""})
    output_of(client, 'echo "raise SystemExit" >> "$(echo "$VIRTUAL_ENV"/lib/*/site-packages/flit_core/buildapi.py)"')
    assert output_of(client, "python -c 'import own, flit_core.buildapi; print(1)'") == b"1\n"


def test_corrupt_installed_package_is_repaired_while_uv_cache_is_locked(
    root: Path, index: Index, lab: Cluster, client: Client
) -> None:
    index.wheels.update([wheel("busy", "1.0", reported_version=f"{LARGE} busy")])
    write_files(root, {"requirements.txt": ""})
    output_of(client, "true")
    show = "python -B -c 'import busy; print(busy.VERSION[0])'"
    (path,) = lab.directory.glob("worker1/worker/cache/*/uv/.lock")
    with path.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        write_files(root, {"requirements.txt": "busy"})
        output_of(client, 'echo VERSION = 0 >> "$(echo "$VIRTUAL_ENV"/lib/*/site-packages/busy.py)"')
        write_files(root, {"requirements.txt": "busy\nflit-core"})
        assert output_of(client, show) == b"1\n"


def test_corrupt_installed_file_does_not_spread_to_next_package_version(
    root: Path, index: Index, client: Client
) -> None:
    """Both versions contain the same file. The corruption preserves its size and predates the second download."""
    index.wheels.update(wheel("twin", version, reported_version=LARGE) for version in ("1.0", "2.0"))
    write_files(root, {"requirements.txt": "twin==1.0"})
    output_of(client, 'printf X 1<> "$(echo "$VIRTUAL_ENV"/lib/*/site-packages/twin.py)"')
    write_files(root, {"requirements.txt": "twin==2.0"})
    assert output_of(client, "python -B -c 'import twin; print(twin.VERSION[0])'") == b"1\n"


def test_package_corrupted_by_build_script_is_repaired_for_next_task(root: Path, index: Index, client: Client) -> None:
    index.add("shared", "1.0")
    show = "python -B -c 'import shared; print(shared.VERSION)'"
    write_files(root, {"requirements.txt": "shared\n./part"})
    write_files(root / "part", dict(source_files("part", "os.system(open('step').read())"), step="true"))
    path = output_of(client, "python -B -c 'import shared; print(shared.__file__)'").decode().strip()
    write_files(root, {"part/step": f"echo VERSION = 0 >> {path}"})
    assert output_of(client, show) == b"0\n"
    write_files(root, {"part/step": "true"})
    assert output_of(client, show) == b"1.0\n"


@pytest.mark.parametrize("build", [FLIT, SETUPTOOLS], ids=["flit", "setuptools"])
def test_unchanged_environment_is_not_rebuilt(root: Path, client: Client, build: str) -> None:
    table = pyproject("own", "flit-core", extra=f"scripts.own = 'own:main'\n{build}")
    write_files(root, {"pyproject.toml": table, "own.py": "def main(): pass"})
    line = 'own; python -c "import flit_core.buildapi"; stat -c %y "$VIRTUAL_ENV/pyvenv.cfg"'
    assert len({output_of(client, line) for _ in range(3)}) == 1


def test_error_does_not_leak_token_in_index_url(root: Path, index: Index, taskd: Taskd, monkeypatch) -> None:
    index.add("hidden", "1.0")
    monkeypatch.setenv("OURS", index.url)
    write_files(root, {"requirements.txt": "--index-url ${OURS}\nhidden"})
    for variables in (["OURS=http://127.0.0.1:9/hunter2"], [f"OURS={index.url}", "UV_INDEX=http://ann:hun/ter2@host"]):
        result = taskd(
            "run", "--project", "--env=UV_HTTP_RETRIES=0", *(f"--env={it}" for it in variables), "--", "true"
        )
        assert (result.returncode, "ter2" in result.stderr, "${" in result.stderr) == (125, False, True), result.stderr


def test_uv_config_files_above_task_directory_are_ignored(root: Path, index: Index, lab: Cluster, taskd: Taskd) -> None:
    index.add("unplanted", "1.0")
    write_files(root, {"pyproject.toml": pyproject("own", "unplanted", extra=UV_BUILD), "src/own/__init__.py": ""})
    stray_settings = {"uv.toml": "no TOML", "pyproject.toml": "no TOML", ".python-version": "/bin/false"}
    write_files(lab.directory, dict(stray_settings))
    try:
        result = taskd("run", "--project", "--", "python", "-c", "import own, unplanted")
    finally:
        for name in stray_settings:
            (lab.directory / name).unlink()
    assert result.returncode == 0, result.stderr


def test_project_build_is_subject_to_task_memory_limit(root: Path, taskd: Taskd) -> None:
    write_files(root, {"requirements.txt": "./big", **{f"big/{k}": v for k, v in _memory_hungry_package().items()}})
    assert taskd("run", *ON_ONE_WORKER, "--", "true").returncode == 0
    result = taskd("run", *ON_ONE_WORKER, "--memory", "100M", "--", "true")
    assert (result.returncode != 0, "memory" in result.stderr.lower()) == (True, True), result.stderr


def _memory_hungry_package() -> dict[str, str]:
    return source_files("big", "(lambda held: __import__('time').sleep(3) or len(held))(b'x' * (400 << 20))")


def test_failed_build_shows_error_and_does_not_affect_later_tasks(root: Path, taskd: Taskd) -> None:
    write_files(root, {"requirements.txt": "./part"})
    write_files(root / "part", dict(source_files("part", "int(open('value').read())"), value="No space left on device"))
    result = taskd("run", *ON_ONE_WORKER, "--", "true")
    assert (result.returncode, "the project cannot be built" in result.stderr, "ValueError" in result.stderr) == (
        125,
        True,
        True,
    )
    write_files(root, {"part/value": "7"})
    assert taskd("run", *ON_ONE_WORKER, "--", "python", "-c", "import part; print(part.VERSION)").stdout == "7\n"


def test_slow_build_suggests_building_a_wheel(root: Path, taskd: Taskd) -> None:
    burn = "any(__import__('time').process_time() > 10.5 for _ in iter(int, 1))"
    write_files(root, {"requirements.txt": "./part"})
    write_files(root / "part", dict(source_files("part", burn)))
    assert "make a wheel with `uv build --wheel`" in taskd("run", "--project", "--", "true").stderr


def test_build_artifacts_are_not_fetched_as_results(root: Path, taskd: Taskd) -> None:
    table = pyproject("own", extra=f"{SETUPTOOLS}[tool.setuptools]\npackages = []")
    write_files(root, {"pyproject.toml": table, "setup.py": SETUP_EXTENSION, "fast.c": EXTENSION})
    before = set(os.listdir(root))
    result = taskd("run", "--project", "--fetch", "*", "--shell", "python -B -c 'import fast' > result")
    assert (result.returncode, set(os.listdir(root)) - before) == (0, {"result"}), result.stderr


def test_build_that_needs_git_suggests_sending_git_directory(root: Path, index: Index, taskd: Taskd) -> None:
    index.wheels |= installed_wheels("setuptools-scm")
    build = backend("setuptools.build_meta", "setuptools", "setuptools-scm")
    write_files(
        root, {"requirements.txt": ".", "pyproject.toml": pyproject("own", extra=f"{build}[tool.setuptools_scm]")}
    )
    write_files(root, {"src/own/__init__.py": "print(open(f'{__path__[0]}/table').read())", "src/own/table": "rows"})
    subprocess.run("git init -q; git add .; git -c user.name=A -c user.email=a@b commit -qm a", shell=True, check=True)
    assert "add --send .git" in taskd("run", "--project", "--", "true").stderr
    result = taskd("run", "--project", "--send", ".git", "--", "python", "-c", "import own")
    assert (result.stdout, "--send" in result.stderr) == ("rows\n", False), result.stderr


def test_client_warns_about_ignored_files_inside_packages(root: Path, client: Client) -> None:
    write_files(root, {".gitignore": "*.local\nruns", "own/__init__.py": "", "own/a.local": "", "runs/old": ""})
    with pytest.warns(UserWarning, match="not sent: own/a.local. If"):
        client.submit_command(["true"])


def test_project_builds_offline_from_wheelhouse(root: Path, index: Index, client: Client) -> None:
    write_files(
        root, {"pyproject.toml": pyproject("own", "housed", extra=FLIT), "src/own.py": "import housed; print(1)"}
    )
    write_files(root / "wheelhouse", dict([wheel("housed", "1.0")]) | installed_wheels("flit-core"))
    index.is_open_to_workers.clear()
    assert output_of(client, "python -c 'import own'") == b"1\n"


def test_project_archive_without_package_list_fails_with_clear_message(
    root: Path, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_files(root, {"requirements.txt": ""})
    monkeypatch.setattr(environment, "_archive_contents", lambda *_: {"requirements.txt": b"numpy==2.0\n"})
    outcome = client.submit_command(["true"]).outcome()
    assert "is missing environment/packages.txt" in outcome.reason
