"""Which files are sent with a task, and in which archives."""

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
from taskd.client.files.task_inputs import TaskInputs, collect_inputs
from taskd.client.project.choice import WorkerSystems
from taskd.client.user_cache import RecordCache
from taskd.errors import InvalidRequest
from tests.support.package_index import write_files
from tests.support.runner_harness import needs_root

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
    return collect_inputs(TaskDraft.from_options(options), "", (), Archives(), WorkerSystems)


def sent(**options: Any) -> list[str]:
    return sorted(member.name for member in inputs(**options).sent.files)


def random_tree(rng: random.Random, directory: Path, depth: int) -> None:
    for name in rng.sample(NAMES, 4):
        if depth and rng.random() < 0.5:
            (directory / name).mkdir()
            random_tree(rng, directory / name, depth - 1)
        else:
            (directory / name).touch()
    if rng.random() < 0.6:
        (directory / ".gitignore").write_text("\n".join([*rng.sample(RULES, 3), "\\"]))


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_uploaded_input_directory_excludes_gitignored_files(root: Path) -> None:
    for seed in range(40):
        directory = root / str(seed)
        subprocess.run(["git", "init", "-q", "--template=", directory], check=True)
        random_tree(random.Random(seed), directory, 3)
        command = ["git", "ls-files", "-z", "--others", "--exclude-per-directory=.gitignore"]
        git_output = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=True).stdout
        assert sent(send=[f"{directory}/."]) == sorted(git_output.split("\0")[:-1]), seed


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_git_tracked_files_are_uploaded_even_if_gitignored(root: Path) -> None:
    for seed in range(15):
        directory = root / str(seed)
        subprocess.run(["git", "init", "-q", "--template=", directory], check=True)
        random_tree(random.Random(seed), directory, 3)
        files = sorted(str(path) for path in directory.rglob("*") if path.is_file() and ".git/" not in str(path))
        subprocess.run(
            ["git", "add", "-f", *random.Random(seed).sample(files, len(files) // 3)], cwd=directory, check=True
        )
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-per-directory=.gitignore"]
        git_output = subprocess.check_output(command, cwd=directory, text=True)
        assert sent(send=[f"{directory}/."]) == sorted(git_output.split("\0")[:-1]), seed


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_git_tracked_files_are_uploaded_from_listed_directories_and_nested_repositories(root: Path) -> None:
    write_files(root, {"lib/.gitignore": "*.csv\nruns/", "lib/.taskdignore": "big.csv\n.*"})
    tracked = ["data/a.csv", "data/big.csv", "runs/keep"]
    write_files(root / "lib", dict.fromkeys([*tracked, "data/new.csv", "runs/1"], ""))
    for args in (["init", "-q"], ["add", "-f", *tracked], ["config", "core.fsmonitor", f"touch {root}/has-run #"]):
        subprocess.run(["git", *args], cwd="lib", check=True)

    assert sent(send=["."]) == ["lib/data/a.csv", "lib/runs/keep"]
    assert sent(send=["lib/data"]) == ["lib/data/a.csv"]
    assert sent(send=["lib/runs"]) == ["lib/runs/1", "lib/runs/keep"]
    assert not (root / "has-run").exists()


@needs_root
def test_gitignore_of_enclosing_repository_owned_by_another_user_is_not_applied(root: Path) -> None:
    write_files(root, {".gitignore": "*.csv", "mine/a.csv": ""})
    os.chown(root / ".git", 4242, 4242)
    assert sent(send=["mine"]) == ["mine/a.csv"]


def test_taskdignore_extends_and_overrides_gitignore(root: Path) -> None:
    write_files(root, {".gitignore": "*.ini\n.env", ".taskdignore": "!local.ini\ndocs/\n.*ignore", ".env": ""})
    write_files(root, {"local.ini": "", "other.ini": "", "docs/big.pdf": "", "main.py": "print()"})
    assert sent(send=["."]) == ["local.ini", "main.py"]
    assert summary_text(inputs(send=["."])) == (
        "sending 2 files (7B); left out 5 ignored: .env, .gitignore, .taskdignore, docs/, …"
    )


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_taskdignore_character_classes_match_git(root: Path) -> None:
    git("init", "-q", "--template=", ".")
    write_files(root, {f"x{chr(code)}": "" for code in (9, *range(32, 127)) if chr(code) != "/"})
    classes = "alnum alpha blank cntrl digit graph lower print punct space upper xdigit"
    for rule in [*(f"x[[:{name}:]]" for name in classes.split()), "x[_[:upper:][:digit:]]", "x[![:lower:]]"]:
        write_files(root, {".taskdignore": rule})
        command = ["git", "ls-files", "-z", "--others", "--exclude-from=.taskdignore"]
        git_output = subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout
        assert sent(send=["."]) == sorted(git_output.split("\0")[:-1]), rule


@pytest.mark.parametrize("rule", ["runs", "runs/", "runs/*", "/runs/**", "*"])
def test_explicitly_listed_directory_is_uploaded_even_if_gitignored_by_parent(root: Path, rule: str) -> None:
    write_files(root, {".gitignore": rule, "runs/1/model": ""})
    assert sent(send=["runs"]) == ["runs/1/model"]
    assert "runs/1/model" in sent(project=True, send=["runs"])
    assert "runs/1/model" in sent(project=True, send=["runs/1/model"])


def test_parent_ignore_rules_apply_inside_explicit_directory(root: Path) -> None:
    write_files(root, {".gitignore": ".env", "app/.env": "", "app/main.py": ""})
    assert sent(send=["app"]) == ["app/main.py"]
    assert sent(send=["app/.env"]) == ["app/.env"]


@pytest.mark.parametrize(
    ("link", "send", "project"),
    [("link", ".", False), ("in/link", ".", False), ("in/link", "in", False), ("in/link", "in", True)],
)
def test_escaping_symlink_error_suggests_passing_it_to_send_option_only_if_that_works(
    root: Path, link: str, send: str, project: bool
) -> None:
    write_files(root, {"in/file": ""})
    (root / link).symlink_to(__file__)
    with pytest.raises(InvalidRequest) as rejection:
        sent(send=[send], project=project)
    if "pass it to" in rejection.value.message:
        assert link in sent(send=[send, link], project=project)
    else:
        with pytest.raises(InvalidRequest):
            sent(send=[send, link], project=project)


def test_parent_taskdignore_applies_without_repository(root: Path) -> None:
    (root / ".git").rmdir()
    write_files(root, {".taskdignore": "*.tmp\nruns/", "data/x.tmp": "", "data/x": "", "runs/1.tmp": ""})
    assert sent(send=["data"]) == ["data/x"]
    assert sent(send=["runs"]) == ["runs/1.tmp"]
    write_files(root, {"data/.taskdignore": "*.log", "data/more/x.tmp": "", "data/more/x.log": "", "data/more/x": ""})
    assert sent(send=["data/more"]) == ["data/more/x"]
    root.chmod(0o1777)
    assert sent(send=["data/more"]) == ["data/more/x", "data/more/x.tmp"], (
        "an ignore file in a world-writable directory must not be trusted"
    )


def test_data_option_bypasses_gitignore_and_its_paths_are_left_out_of_project_upload(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_files(root, {"sets/one/.gitignore": "*", "sets/one/.git/HEAD": "", "sets/two": "", "run/main.py": ""})
    write_files(root.parent, {"outside/table": ""})
    (root / "linked").symlink_to(root.parent / "outside")
    monkeypatch.chdir("run")
    task_inputs = inputs(project=True, data=["../sets/one", "../linked", root.parent / "outside"])
    assert sorted(member.name for member in task_inputs.sent.files) == ["run/main.py", "sets/two"]
    assert {link: [member.name for member in files.files] for link, files in task_inputs.data.items()} == {
        "sets/one": ["one/.git/HEAD", "one/.gitignore"],
        "linked": ["linked/table"],
        "run/outside": ["outside/table"],
    }


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"data": ["."]}, "requires a named file or directory"),
        ({"data": ["a"], "send": ["a"]}, "a is in both --data and --send"),
        ({"data": ["a/./x", "b/./x"]}, "two paths in --data have the name 'x'"),
        ({"data": ["a"], "send": ["a/x"]}, "a/x is in both --data and --send"),
        ({"send": "a"}, "expected a list of paths"),
        ({"project": "a"}, "expected true or false"),
    ],
)
def test_invalid_file_options_are_rejected(root: Path, options: dict[str, Any], message: str) -> None:
    write_files(root, {"a/x": "", "b/x": ""})
    with pytest.raises(InvalidRequest, match=message):
        inputs(**options)


def test_large_files_are_rehashed_only_after_change(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_bytes() -> int:
        return int(Path("/proc/thread-self/io").read_text().split()[1])

    def digest_and_read_count() -> tuple[str, int]:
        before = read_bytes()
        return inputs(data=["big"]).fields["data"]["big"][0], (read_bytes() - before) // (4 * LARGE_BYTES)

    write_files(root, {"big": b"a" * 4 * LARGE_BYTES})
    monkeypatch.setattr(archives, "RACY_NS", 10**15)
    name = digest_and_read_count()[0]
    assert digest_and_read_count() == (name, 1), "a file this recent may change without its timestamp changing"
    monkeypatch.setattr(archives, "RACY_NS", 0)
    assert [digest_and_read_count(), digest_and_read_count()] == [(name, 1), (name, 0)]
    status = os.stat("big")
    while os.stat("big").st_ctime_ns == status.st_ctime_ns:
        write_files(root, {"big": b"b" * 4 * LARGE_BYTES})
        os.utime("big", ns=(status.st_atime_ns, status.st_mtime_ns))
    assert digest_and_read_count()[0] != name


def test_all_git_ignore_sources_apply_in_subdirectory(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_files(root.parent, {"gitconfig": f"[core]\nexcludesFile = {root.parent}/global", "global": "global.py"})
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(root.parent / "gitconfig"))
    write_files(root, {".git/info/exclude": "local.py", "app/global.py": "", "app/local.py": "", "app/main.py": ""})
    monkeypatch.chdir("app")
    assert sent(send=["."]) == ["main.py"]
    write_files(root, {".gitignore": "*\n!*/\n!main.py", "app/.env": ""})
    assert sent(send=["."]) == ["main.py"]


def test_gitignored_output_directory_is_uploaded_without_its_contents(root: Path) -> None:
    write_files(root, {".gitignore": "results/\ndata/", "results/old": "", "data/table": ""})
    assert sorted(inputs(project=True, fetch=["results/*.csv"]).sent.members) == [".gitignore", "results"]


def test_directories_in_fetch_patterns_are_created_for_task_if_they_exist_locally(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_files(root, {"run/out/old": "", "run/a/b/c/old": "", "run/file": "", "far/old": "", "run/set/x/old": ""})
    monkeypatch.chdir("run")
    Path("scratch").symlink_to(root / "far")
    fetch = ["out/", "a/b/*/x", "file", "absent/", "scratch/{#}/", "set/x", "../far"]
    assert sorted(inputs(fetch=fetch, data=["set"]).sent.members) == ["a", "a/b", "out", "scratch"]
    assert not inputs(fetch=["*.csv"]).fields


def git(*args: object, **options: Any) -> None:
    subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@b", *map(str, args)], check=True, **options)


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_ignore_rules_follow_git_config_and_worktrees(root: Path) -> None:
    git("init", "-q", "main")
    git("-C", "main", "commit", "-q", "--allow-empty", "-m", "first")
    git("-C", "main", "worktree", "add", "-q", root / "tree")
    git("-C", "main", "config", "core.excludesFile", root / "rules")
    git("-C", "main", "config", "core.ignoreCase", "true")
    write_files(
        root, {"rules": "by-config", "main/.git/info/exclude": "by-info", "tree/.gitignore": "*.LOG\n[[:digit:]]"}
    )
    write_files(
        root / "tree", dict.fromkeys(["by-config", "by-info", "a.log", "7", "kept", "sub/by-info", "sub/kept"], "")
    )
    assert sent(send=["tree/."]) == [".gitignore", "kept", "sub/kept"]
    assert sent(send=["tree/sub"]) == ["tree/sub/kept"]


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_ignore_rules_in_nested_repositories_and_reincluded_directories(root: Path) -> None:
    git("init", "-q")
    git("init", "-q", "inner")
    write_files(root, {".gitignore": ".*\n*.log\nruns/", ".taskdignore": "!runs/", "main": "", "logs/a.log": ""})
    write_files(
        root, dict.fromkeys(["inner/.env", "inner/new", "inner/tracked.log", "runs/1/model", "runs/1/a.log"], "")
    )
    git("-C", "inner", "add", "tracked.log")
    assert sent(send=["."]) == ["inner/new", "inner/tracked.log", "main", "runs/1/model"]
    assert "logs" in inputs(send=["."]).sent.members
    git("add", "-f", "runs/1/a.log")
    assert sent(send=["runs"]) == ["runs/1/a.log", "runs/1/model"]


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_upload_handles_submodules_case_only_renames_and_partly_tracked_directories(root: Path) -> None:
    git("init", "-q")
    write_files(
        root, {".gitignore": ".*\nsecrets/", ".taskdignore": "!config", "secrets/keep": "", "secrets/config": ""}
    )
    write_files(root, {"vendor/code": "", "Util": ""})
    git("add", "-f", "secrets/keep", "Util")
    git("update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},vendor")
    git("config", "core.ignoreCase", "true")
    os.rename("Util", "util")
    assert sent(send=["."]) == ["secrets/keep", "util", "vendor/code"]
    assert sent(send=["vendor"]) == ["vendor/code"]


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_hung_git_times_out(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskd.client.files.ignore_rules.GIT_TIMEOUT_S", 0.5)
    git("init", "-q")
    os.mkfifo(".gitignore")
    with pytest.raises(InvalidRequest, match="git did not respond"):
        sent(send=["."])


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_repository_cannot_execute_code_through_lazy_fetch(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GIT_NO_LAZY_FETCH", raising=False)
    git("init", "-q")
    write_files(root, {"main": ""})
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


def test_id_with_newline_cannot_inject_entry_into_client_cache_file(root: Path) -> None:
    records = RecordCache("test")
    records.put({'forged ["/home"]\nreal': 1})
    assert (records.get("forged"), records.get_many(["forged", "real"])) == (None, {})


def test_fetched_results_of_earlier_sweep_are_uploaded_only_if_explicitly_listed(root: Path) -> None:
    write_files(root, {"task-5b3f2a1c/1/model": "", "task-20260101/notes": ""})
    assert sent(send=["."]) == ["task-20260101/notes"]
    assert "task-5b3f2a1c/1/model" in sent(send=[".", "task-5b3f2a1c/1"])
