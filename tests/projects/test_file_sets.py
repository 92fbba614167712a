"""Which files are sent with a task, and in which archives."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from taskd.cli.sending import summary_text
from taskd.client.draft import TaskDraft
from taskd.client.files import archives
from taskd.client.files.archives import Archives
from taskd.client.files.parts import LARGE_BYTES
from taskd.client.files.task_inputs import TaskInputs, gather
from taskd.client.project.choice import WorkerSystems
from taskd.client.user_cache import RecordCache
from taskd.errors import InvalidRequest
from tests.support.package_index import fill
from tests.support.stage import needs_root

NAMES = ["a", "b", "a.log", "b.py", ".env", "c d"]
RULES = [
    "a",
    "/a",
    "a/",
    "*.log",
    "!a.log",
    "b/*",
    "!b/a",
    "**/b.py",
    "a/**",
    ".*",
    "!.env",
    "c d",
    "*",
    "!*/",
    "!*.py",
    "**/",
    "a/**/",
    "a/**/b",
    "b  ",
    "#a",
    "[a-b]",
    "!b/",
]


def inputs(**options: Any) -> TaskInputs:
    return gather(TaskDraft.from_options(options), "", (), Archives(), WorkerSystems)


def sent(**options: Any) -> list[str]:
    return sorted(member.name for member in inputs(**options).sent.files)


def random_tree(chance: random.Random, directory: Path, depth: int) -> None:
    for name in chance.sample(NAMES, 4):
        if depth and chance.random() < 0.5:
            (directory / name).mkdir()
            random_tree(chance, directory / name, depth - 1)
        else:
            (directory / name).touch()
    if chance.random() < 0.6:
        (directory / ".gitignore").write_text("\n".join([*chance.sample(RULES, 3), "\\"]))


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_a_directory_is_sent_without_what_git_ignores(root: Path) -> None:
    for seed in range(40):
        directory = root / str(seed)
        subprocess.run(["git", "init", "-q", "--template=", directory], check=True)
        random_tree(random.Random(seed), directory, 3)
        command = ["git", "ls-files", "-z", "--others", "--exclude-per-directory=.gitignore"]
        listed = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=True).stdout
        assert sent(send=[f"{directory}/."]) == sorted(listed.split("\0")[:-1]), seed


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_what_git_tracks_is_sent_although_a_rule_matches_it(root: Path) -> None:
    for seed in range(15):
        directory = root / str(seed)
        subprocess.run(["git", "init", "-q", "--template=", directory], check=True)
        random_tree(random.Random(seed), directory, 3)
        files = sorted(str(path) for path in directory.rglob("*") if path.is_file() and ".git/" not in str(path))
        subprocess.run(
            ["git", "add", "-f", *random.Random(seed).sample(files, len(files) // 3)], cwd=directory, check=True
        )
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-per-directory=.gitignore"]
        listed = subprocess.check_output(command, cwd=directory, text=True)
        assert sent(send=[f"{directory}/."]) == sorted(listed.split("\0")[:-1]), seed


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_tracked_files_in_named_directories_and_inner_repositories(root: Path) -> None:
    fill(root, {"lib/.gitignore": "*.csv\nruns/", "lib/.taskdignore": "big.csv\n.*"})
    tracked = ["data/a.csv", "data/big.csv", "runs/keep"]
    fill(root / "lib", dict.fromkeys([*tracked, "data/new.csv", "runs/1"], ""))
    for words in (["init", "-q"], ["add", "-f", *tracked], ["config", "core.fsmonitor", f"touch {root}/has-run #"]):
        subprocess.run(["git", *words], cwd="lib", check=True)

    assert sent(send=["."]) == ["lib/data/a.csv", "lib/runs/keep"]
    assert sent(send=["lib/data"]) == ["lib/data/a.csv"]
    assert sent(send=["lib/runs"]) == ["lib/runs/1", "lib/runs/keep"]
    assert not (root / "has-run").exists()


@needs_root
def test_a_repository_of_another_user_above_decides_nothing(root: Path) -> None:
    fill(root, {".gitignore": "*.csv", "mine/a.csv": ""})
    os.chown(root / ".git", 4242, 4242)
    assert sent(send=["mine"]) == ["mine/a.csv"]


def test_taskdignore_adds_to_the_rules_of_git_and_overrides_them(root: Path) -> None:
    fill(root, {".gitignore": "*.ini\n.env", ".taskdignore": "!local.ini\ndocs/\n.*ignore", ".env": ""})
    fill(root, {"local.ini": "", "other.ini": "", "docs/big.pdf": "", "main.py": "print()"})
    assert sent(send=["."]) == ["local.ini", "main.py"]
    assert summary_text(inputs(send=["."])) == (
        "sending 2 files (7B); left out 5 ignored: .env, .gitignore, .taskdignore, docs/, …"
    )


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_taskdignore_has_the_character_classes_of_git(root: Path) -> None:
    git("init", "-q", "--template=", ".")
    fill(root, {f"x{chr(code)}": "" for code in (9, *range(32, 127)) if chr(code) != "/"})
    classes = "alnum alpha blank cntrl digit graph lower print punct space upper xdigit"
    for rule in [*(f"x[[:{name}:]]" for name in classes.split()), "x[_[:upper:][:digit:]]", "x[![:lower:]]"]:
        fill(root, {".taskdignore": rule})
        command = ["git", "ls-files", "-z", "--others", "--exclude-from=.taskdignore"]
        listed = subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout
        assert sent(send=["."]) == sorted(listed.split("\0")[:-1]), rule


@pytest.mark.parametrize("rule", ["runs", "runs/", "runs/*", "/runs/**", "*"])
def test_a_named_directory_is_sent_although_a_file_above_ignores_it(root: Path, rule: str) -> None:
    fill(root, {".gitignore": rule, "runs/1/model": ""})
    assert sent(send=["runs"]) == ["runs/1/model"]
    assert "runs/1/model" in sent(project=True, send=["runs"])
    assert "runs/1/model" in sent(project=True, send=["runs/1/model"])


def test_rules_from_above_apply_inside_a_named_directory(root: Path) -> None:
    fill(root, {".gitignore": ".env", "app/.env": "", "app/main.py": ""})
    assert sent(send=["app"]) == ["app/main.py"]
    assert sent(send=["app/.env"]) == ["app/.env"]


@pytest.mark.parametrize(
    ("link", "send", "project"),
    [("link", ".", False), ("in/link", ".", False), ("in/link", "in", False), ("in/link", "in", True)],
)
def test_naming_a_link_is_advised_exactly_if_that_helps(root: Path, link: str, send: str, project: bool) -> None:
    fill(root, {"in/file": ""})
    (root / link).symlink_to(__file__)
    with pytest.raises(InvalidRequest) as refusal:
        sent(send=[send], project=project)
    if "pass it to" in refusal.value.message:
        assert link in sent(send=[send, link], project=project)
    else:
        with pytest.raises(InvalidRequest):
            sent(send=[send, link], project=project)


def test_a_taskdignore_above_applies_without_a_repository(root: Path) -> None:
    (root / ".git").rmdir()
    fill(root, {".taskdignore": "*.tmp\nruns/", "data/x.tmp": "", "data/x": "", "runs/1.tmp": ""})
    assert sent(send=["data"]) == ["data/x"]
    assert sent(send=["runs"]) == ["runs/1.tmp"]
    fill(root, {"data/.taskdignore": "*.log", "data/more/x.tmp": "", "data/more/x.log": "", "data/more/x": ""})
    assert sent(send=["data/more"]) == ["data/more/x"]
    root.chmod(0o1777)
    assert sent(send=["data/more"]) == ["data/more/x", "data/more/x.tmp"], (
        "an ignore file in a world-writable directory must not be trusted"
    )


def test_data_has_all_its_files_and_is_not_a_part_of_the_project(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(root, {"sets/one/.gitignore": "*", "sets/one/.git/HEAD": "", "sets/two": "", "run/main.py": ""})
    fill(root.parent, {"outside/table": ""})
    (root / "linked").symlink_to(root.parent / "outside")
    monkeypatch.chdir("run")
    found = inputs(project=True, data=["../sets/one", "../linked", root.parent / "outside"])
    assert sorted(member.name for member in found.sent.files) == ["run/main.py", "sets/two"]
    assert {link: [member.name for member in files.files] for link, files in found.data.items()} == {
        "sets/one": ["one/.git/HEAD", "one/.gitignore"],
        "linked": ["linked/table"],
        "run/outside": ["outside/table"],
    }


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"data": ["."]}, "not the task's own directory"),
        ({"data": ["a"], "send": ["a"]}, "a is in both --data and --send"),
        ({"data": ["a/./x", "b/./x"]}, "two paths in --data have the name 'x'"),
        ({"data": ["a"], "send": ["a/x"]}, "a/x is in both --data and --send"),
        ({"send": "a"}, "expected a list of paths"),
        ({"project": "a"}, "expected true or false"),
    ],
)
def test_options_that_cannot_work_are_refused(root: Path, options: dict[str, Any], message: str) -> None:
    fill(root, {"a/x": "", "b/x": ""})
    with pytest.raises(InvalidRequest, match=message):
        inputs(**options)


def test_large_files_are_read_again_only_after_a_change(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_bytes() -> int:
        return int(Path("/proc/thread-self/io").read_text().split()[1])

    def name_and_reads() -> tuple[str, int]:
        before = read_bytes()
        return inputs(data=["big"]).fields["data"]["big"][0], (read_bytes() - before) // (4 * LARGE_BYTES)

    fill(root, {"big": b"a" * 4 * LARGE_BYTES})
    monkeypatch.setattr(archives, "RACY_NS", 10**15)
    name = name_and_reads()[0]
    assert name_and_reads() == (name, 1), "a file this recent may change without its timestamp changing"
    monkeypatch.setattr(archives, "RACY_NS", 0)
    assert [name_and_reads(), name_and_reads()] == [(name, 1), (name, 0)]
    status = os.stat("big")
    while os.stat("big").st_ctime_ns == status.st_ctime_ns:
        fill(root, {"big": b"b" * 4 * LARGE_BYTES})
        os.utime("big", ns=(status.st_atime_ns, status.st_mtime_ns))
    assert name_and_reads()[0] != name


def test_all_of_gits_rules_apply_also_to_a_project_in_a_subdirectory(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(root.parent, {"gitconfig": f"[core]\nexcludesFile = {root.parent}/global", "global": "global.py"})
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(root.parent / "gitconfig"))
    fill(root, {".git/info/exclude": "local.py", "app/global.py": "", "app/local.py": "", "app/main.py": ""})
    monkeypatch.chdir("app")
    assert sent(send=["."]) == ["main.py"]
    fill(root, {".gitignore": "*\n!*/\n!main.py", "app/.env": ""})
    assert sent(send=["."]) == ["main.py"]


def test_an_ignored_directory_for_results_arrives_empty(root: Path) -> None:
    fill(root, {".gitignore": "results/\ndata/", "results/old": "", "data/table": ""})
    assert sorted(inputs(project=True, fetch=["results/*.csv"]).sent.members) == [".gitignore", "results"]


def test_the_directories_that_fetch_names_exist_if_they_exist_here(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(root, {"run/out/old": "", "run/a/b/c/old": "", "run/file": "", "far/old": "", "run/set/x/old": ""})
    monkeypatch.chdir("run")
    Path("scratch").symlink_to(root / "far")
    fetch = ["out/", "a/b/*/x", "file", "absent/", "scratch/{#}/", "set/x", "../far"]
    assert sorted(inputs(fetch=fetch, data=["set"]).sent.members) == ["a", "a/b", "out", "scratch"]
    assert not inputs(fetch=["*.csv"]).fields


def git(*words: object, **options: Any) -> None:
    subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@b", *map(str, words)], check=True, **options)


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_git_decides_also_where_our_reading_of_its_files_would_differ(root: Path) -> None:
    git("init", "-q", "main")
    git("-C", "main", "commit", "-q", "--allow-empty", "-m", "first")
    git("-C", "main", "worktree", "add", "-q", root / "tree")
    git("-C", "main", "config", "core.excludesFile", root / "rules")
    git("-C", "main", "config", "core.ignoreCase", "true")
    fill(root, {"rules": "by-config", "main/.git/info/exclude": "by-info", "tree/.gitignore": "*.LOG\n[[:digit:]]"})
    fill(root / "tree", dict.fromkeys(["by-config", "by-info", "a.log", "7", "kept", "sub/by-info", "sub/kept"], ""))
    assert sent(send=["tree/."]) == [".gitignore", "kept", "sub/kept"]
    assert sent(send=["tree/sub"]) == ["tree/sub/kept"]


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_inner_repositories_and_directories_that_are_sent_anyway(root: Path) -> None:
    git("init", "-q")
    git("init", "-q", "inner")
    fill(root, {".gitignore": ".*\n*.log\nruns/", ".taskdignore": "!runs/", "main": "", "logs/a.log": ""})
    fill(root, dict.fromkeys(["inner/.env", "inner/new", "inner/tracked.log", "runs/1/model", "runs/1/a.log"], ""))
    git("-C", "inner", "add", "tracked.log")
    assert sent(send=["."]) == ["inner/new", "inner/tracked.log", "main", "runs/1/model"]
    assert "logs" in inputs(send=["."]).sent.members
    git("add", "-f", "runs/1/a.log")
    assert sent(send=["runs"]) == ["runs/1/a.log", "runs/1/model"]


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_what_git_does_not_list_by_its_name_is_still_decided_rightly(root: Path) -> None:
    git("init", "-q")
    fill(root, {".gitignore": ".*\nsecrets/", ".taskdignore": "!config", "secrets/keep": "", "secrets/config": ""})
    fill(root, {"vendor/code": "", "Util": ""})
    git("add", "-f", "secrets/keep", "Util")
    git("update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},vendor")
    git("config", "core.ignoreCase", "true")
    os.rename("Util", "util")
    assert sent(send=["."]) == ["secrets/keep", "util", "vendor/code"]
    assert sent(send=["vendor"]) == ["vendor/code"]


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_git_has_a_time_limit(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskd.client.files.ignore_rules.GIT_TIMEOUT_S", 0.5)
    git("init", "-q")
    os.mkfifo(".gitignore")
    with pytest.raises(InvalidRequest, match="git did not respond"):
        sent(send=["."])


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_a_repository_cannot_run_a_program_by_lacking_an_object(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GIT_NO_LAZY_FETCH", raising=False)
    git("init", "-q")
    fill(root, {"main": ""})
    git("update-index", "--add", "--cacheinfo", f"100644,{'1' * 40},.gitignore")
    git("update-index", "--skip-worktree", ".gitignore")
    for setting in (
        ("core.repositoryFormatVersion", "1"),
        ("extensions.partialClone", "origin"),
        ("remote.origin.url", "host:path"),
        ("protocol.ssh.allow", "always"),
        ("core.sshCommand", f"touch {root.parent}/has-run #"),
    ):
        git("config", *setting)
    assert sent(send=["."]) == ["main"]
    assert not (root.parent / "has-run").exists()
    git("ls-files", "--others", "--exclude-standard", capture_output=True)
    assert (root.parent / "has-run").exists(), "the attack must work with plain git"


def test_an_id_from_the_daemon_cannot_forge_a_record(root: Path) -> None:
    records = RecordCache("test")
    records.put({'forged ["/home"]\nreal': 1})
    assert (records.get("forged"), records.get_many(["forged", "real"])) == (None, {})


def test_the_results_of_an_earlier_sweep_are_sent_only_if_they_are_named(root: Path) -> None:
    fill(root, {"task-5b3f2a1c/1/model": "", "task-20260101/notes": ""})
    assert sent(send=["."]) == ["task-20260101/notes"]
    assert "task-5b3f2a1c/1/model" in sent(send=[".", "task-5b3f2a1c/1"])
