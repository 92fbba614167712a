"""How a worker builds, shares and repairs project environments."""

from __future__ import annotations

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
from tests.support.package_index import Index, Taskd, fill, installed_wheels, pyproject, source_files, wheel

ON_ONE_WORKER = ("--project", "--constraint", "node=worker1")
LARGE = "1" * 100_000  # uv deduplicates identical files across packages, unless they are small.
# A barrier: exits once argv[1] array tasks have each created a file in the directory argv[2].
MEET = """
import os, sys, time, own
open(f"{sys.argv[2]}/{os.getpid()}", "w").write(sys.prefix)
while len(os.listdir(sys.argv[2])) < int(sys.argv[1]):
    time.sleep(0.05)
assert own.__file__.startswith(os.getcwd())
"""


@pytest.fixture(scope="module", autouse=True)
def backends(index: Index) -> None:
    index.wheels |= installed_wheels("setuptools", "flit-core")


def output_of(client: Client, line: str) -> bytes:
    task = client.submit_command(line, constraints=["node=worker1"])
    task.result(timeout=60)
    return task.output()


def test_sixteen_entries_at_once_download_each_package_once(root: Path, index: Index, lab: Cluster) -> None:
    """This includes the build backend. Each array task gets a separate environment that imports the project from its
    own directory.
    """
    index.add("together", "1.0")
    fill(root, {"pyproject.toml": pyproject("own", "together", more=FLIT), "own.py": "import together", "a.py": MEET})
    (meeting := root.parent / "meeting").mkdir()
    index.worker_downloads.clear()
    index.is_open_to_workers.clear()
    with Client(lab.head.socket, project=True, constraints=["node=worker1"]) as client:
        sweep = client.array(["python", "a.py", "16", str(meeting)], numbers="1-16")
        eventually(lambda: index.worker_requests["together"])
        index.is_open_to_workers.set()
        assert sweep.outcome().is_success
    assert len({path.read_text() for path in meeting.iterdir()}) == 16
    assert index.worker_downloads == dict.fromkeys(["together-1.0-py3-none-any.whl", *installed_wheels("flit-core")], 1)


def test_later_starts_need_no_network_and_leave_nothing_in_the_cache(
    root: Path, index: Index, lab: Cluster, client: Client
) -> None:
    index.add("once", "1.0")
    sources = f"[tool.uv.sources]\ninner.path = 'inner'\n{FLIT}"
    fill(root, {"pyproject.toml": pyproject("own", "once", "inner", more=sources), "own.py": "print(0)"})
    fill(root / "inner", dict(source_files("inner", "open('value').read()"), value="0"))
    run = partial(output_of, client, "python -c 'import once, own, inner; print(inner.VERSION)'")
    assert run() == b"0\n0\n"
    index.is_open_to_workers.clear()
    counts = []
    for edit in "123":
        fill(root, {"own.py": f"print({edit})", "inner/value": edit})
        assert run() == f"{edit}\n{edit}\n".encode()
        counts.append(sum(len(files) for top, _, files in os.walk(lab.directory) if "/uv/" in top))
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
def test_a_task_that_changes_its_environment_does_no_harm_to_the_next(
    root: Path, index: Index, client: Client, damage: str
) -> None:
    index.add(name := f"damaged{zlib.crc32(damage.encode())}", "1.0")
    fill(root, {"requirements.txt": name})
    show = f"python -B -c 'import {name}; print({name}.VERSION)'"
    change = f'site=$(echo "$VIRTUAL_ENV"/lib/*/site-packages); {damage.replace("NAME", name)}'
    assert [output_of(client, line) for line in (f"{show}; {change}", show)] == [b"1.0\n"] * 2


def test_damage_to_the_downloads_is_repaired_there(root: Path, index: Index, client: Client) -> None:
    fill(root, {"pyproject.toml": pyproject("own", "flit-core", more=FLIT), "own.py": ""})
    output_of(client, 'echo "raise SystemExit" >> "$(echo "$VIRTUAL_ENV"/lib/*/site-packages/flit_core/buildapi.py)"')
    assert output_of(client, "python -c 'import own, flit_core.buildapi; print(1)'") == b"1\n"


def test_damage_is_repaired_while_other_environments_and_another_uv_use_the_cache(
    root: Path, index: Index, lab: Cluster, client: Client
) -> None:
    index.wheels.update([wheel("busy", "1.0", says=f"{LARGE} busy")])
    fill(root, {"requirements.txt": ""})
    output_of(client, "true")
    show = "python -B -c 'import busy; print(busy.VERSION[0])'"
    (path,) = lab.directory.glob("worker1/worker/cache/*/uv/.lock")
    with path.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        fill(root, {"requirements.txt": "busy"})
        output_of(client, 'echo VERSION = 0 >> "$(echo "$VIRTUAL_ENV"/lib/*/site-packages/busy.py)"')
        fill(root, {"requirements.txt": "busy\nflit-core"})
        assert output_of(client, show) == b"1\n"


def test_damage_does_not_pass_to_the_next_version_of_a_package(root: Path, index: Index, client: Client) -> None:
    """Both versions contain the same file. The corruption preserves its size and predates the second download."""
    index.wheels.update(wheel("twin", version, says=LARGE) for version in ("1.0", "2.0"))
    fill(root, {"requirements.txt": "twin==1.0"})
    output_of(client, 'printf X 1<> "$(echo "$VIRTUAL_ENV"/lib/*/site-packages/twin.py)"')
    fill(root, {"requirements.txt": "twin==2.0"})
    assert output_of(client, "python -B -c 'import twin; print(twin.VERSION[0])'") == b"1\n"


def test_damage_during_a_build_is_not_taken_for_the_right_state(root: Path, index: Index, client: Client) -> None:
    index.add("shared", "1.0")
    show = "python -B -c 'import shared; print(shared.VERSION)'"
    fill(root, {"requirements.txt": "shared\n./part"})
    fill(root / "part", dict(source_files("part", "os.system(open('step').read())"), step="true"))
    path = output_of(client, "python -B -c 'import shared; print(shared.__file__)'").decode().strip()
    fill(root, {"part/step": f"echo VERSION = 0 >> {path}"})
    assert output_of(client, show) == b"0\n"
    fill(root, {"part/step": "true"})
    assert output_of(client, show) == b"1.0\n"


@pytest.mark.parametrize("build", [FLIT, SETUPTOOLS], ids=["flit", "setuptools"])
def test_an_environment_is_not_made_again_without_a_cause(root: Path, client: Client, build: str) -> None:
    table = pyproject("own", "flit-core", more=f"scripts.own = 'own:main'\n{build}")
    fill(root, {"pyproject.toml": table, "own.py": "def main(): pass"})
    line = 'own; python -c "import flit_core.buildapi"; stat -c %y "$VIRTUAL_ENV/pyvenv.cfg"'
    assert len({output_of(client, line) for _ in range(3)}) == 1


def test_a_token_in_a_url_is_not_in_the_error(root: Path, index: Index, taskd: Taskd, monkeypatch) -> None:
    index.add("hidden", "1.0")
    monkeypatch.setenv("OURS", index.url)
    fill(root, {"requirements.txt": "--index-url ${OURS}\nhidden"})
    for variables in (["OURS=http://127.0.0.1:9/hunter2"], [f"OURS={index.url}", "UV_INDEX=http://ann:hun/ter2@host"]):
        ran = taskd("run", "--project", "--env=UV_HTTP_RETRIES=0", *(f"--env={it}" for it in variables), "--", "true")
        assert (ran.returncode, "ter2" in ran.stderr, "${" in ran.stderr) == (125, False, True), ran.stderr


def test_no_settings_above_the_tasks_directory_are_read(root: Path, index: Index, lab: Cluster, taskd: Taskd) -> None:
    index.add("unplanted", "1.0")
    fill(root, {"pyproject.toml": pyproject("own", "unplanted", more=UV_BUILD), "src/own/__init__.py": ""})
    planted = {"uv.toml": "no TOML", "pyproject.toml": "no TOML", ".python-version": "/bin/false"}
    fill(lab.directory, dict(planted))
    try:
        ran = taskd("run", "--project", "--", "python", "-c", "import own, unplanted")
    finally:
        for name in planted:
            (lab.directory / name).unlink()
    assert ran.returncode == 0, ran.stderr


def test_the_build_of_the_project_is_held_to_the_limits_of_the_task(root: Path, taskd: Taskd) -> None:
    fill(root, {"requirements.txt": "./big", **{f"big/{k}": v for k, v in _greedy_package().items()}})
    assert taskd("run", *ON_ONE_WORKER, "--", "true").returncode == 0
    ran = taskd("run", *ON_ONE_WORKER, "--memory", "100M", "--", "true")
    assert (ran.returncode != 0, "memory" in ran.stderr.lower()) == (True, True), ran.stderr


def _greedy_package() -> dict[str, str]:
    return source_files("big", "(lambda held: __import__('time').sleep(3) or len(held))(b'x' * (400 << 20))")


def test_a_build_that_fails_shows_its_error_and_harms_no_later_task(root: Path, taskd: Taskd) -> None:
    fill(root, {"requirements.txt": "./part"})
    fill(root / "part", dict(source_files("part", "int(open('value').read())"), value="No space left on device"))
    ran = taskd("run", *ON_ONE_WORKER, "--", "true")
    assert (ran.returncode, "the project cannot be built" in ran.stderr, "ValueError" in ran.stderr) == (
        125,
        True,
        True,
    )
    fill(root, {"part/value": "7"})
    assert taskd("run", *ON_ONE_WORKER, "--", "python", "-c", "import part; print(part.VERSION)").stdout == "7\n"


def test_a_slow_build_is_named_with_the_way_out(root: Path, taskd: Taskd) -> None:
    burn = "any(__import__('time').process_time() > 10.5 for _ in iter(int, 1))"
    fill(root, {"requirements.txt": "./part"})
    fill(root / "part", dict(source_files("part", burn)))
    assert "make a wheel with `uv build --wheel`" in taskd("run", "--project", "--", "true").stderr


def test_the_files_of_a_build_are_no_results(root: Path, taskd: Taskd) -> None:
    table = pyproject("own", more=f"{SETUPTOOLS}[tool.setuptools]\npackages = []")
    fill(root, {"pyproject.toml": table, "setup.py": SETUP_EXTENSION, "fast.c": EXTENSION})
    before = set(os.listdir(root))
    ran = taskd("run", "--project", "--fetch", "*", "--shell", "python -B -c 'import fast' > result")
    assert (ran.returncode, set(os.listdir(root)) - before) == (0, {"result"}), ran.stderr


def test_data_files_that_git_lists_are_named_and_can_be_sent(root: Path, index: Index, taskd: Taskd) -> None:
    index.wheels |= installed_wheels("setuptools-scm")
    build = backend("setuptools.build_meta", "setuptools", "setuptools-scm")
    fill(root, {"requirements.txt": ".", "pyproject.toml": pyproject("own", more=f"{build}[tool.setuptools_scm]")})
    fill(root, {"src/own/__init__.py": "print(open(f'{__path__[0]}/table').read())", "src/own/table": "rows"})
    subprocess.run("git init -q; git add .; git -c user.name=A -c user.email=a@b commit -qm a", shell=True, check=True)
    assert "add --send .git" in taskd("run", "--project", "--", "true").stderr
    ran = taskd("run", "--project", "--send", ".git", "--", "python", "-c", "import own")
    assert (ran.stdout, "--send" in ran.stderr) == ("rows\n", False), ran.stderr


def test_a_program_is_warned_of_ignored_files_in_its_packages(root: Path, client: Client) -> None:
    fill(root, {".gitignore": "*.local\nruns", "own/__init__.py": "", "own/a.local": "", "runs/old": ""})
    with pytest.warns(UserWarning, match="not sent: own/a.local. If"):
        client.submit_command(["true"])


def test_a_project_is_built_from_its_wheelhouse(root: Path, index: Index, client: Client) -> None:
    fill(root, {"pyproject.toml": pyproject("own", "housed", more=FLIT), "src/own.py": "import housed; print(1)"})
    fill(root / "wheelhouse", dict([wheel("housed", "1.0")]) | installed_wheels("flit-core"))
    index.is_open_to_workers.clear()
    assert output_of(client, "python -c 'import own'") == b"1\n"


def test_an_environment_without_a_list_of_packages_fails_with_a_sentence(
    root: Path, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(root, {"requirements.txt": ""})
    monkeypatch.setattr(environment, "_archive_contents", lambda *_: {"requirements.txt": b"numpy==2.0\n"})
    outcome = client.submit_command(["true"]).outcome()
    assert "lacks environment/packages.txt" in outcome.reason
