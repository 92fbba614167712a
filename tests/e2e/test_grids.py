"""Tests --each on real daemons, from the command line to the results table."""

import csv
import fcntl
import json
import os
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from taskd.client import ApiError, Client
from tests.support.cluster import Cluster
from tests.support.markdown import fences

Taskd = Callable[..., subprocess.CompletedProcess[str]]

TRAIN = """
test "$1" = 0.1 && { echo FloatingPointError >&2; exit 1; }
echo trained > "model [$2].txt"
printf 'epoch 1\\n{"loss": %s}' "$2"
"""


@pytest.fixture
def taskd(shared: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Taskd:
    monkeypatch.chdir(tmp_path)

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        variables = {**os.environ, "TASKD_SOCKET": str(shared.head.socket)}
        command = [sys.executable, "-m", "taskd", *arguments]
        return subprocess.run(command, env=variables, input="", capture_output=True, text=True, check=False)

    return run


def test_grid_sweep_summarizes_failures_and_supports_results_fetch_and_logs(taskd: Taskd) -> None:
    Path("train.sh").write_text(TRAIN)
    options = ["--each", "lr=0.1,1e-3", "--each", "seed=1-2", "--name", "grid-1.2", "--send", "train.sh"]
    process = taskd(
        "submit", *options, "--fetch", "model [[]{seed}].txt", "--wait", "--", "sh", "train.sh", "{lr}", "{seed}"
    )
    assert "  all 2 with lr=0.1 failed: FloatingPointError\n" in process.stderr
    assert sorted(os.listdir()) == ["model [1].txt", "model [2].txt", "train.sh"]
    rows = list(csv.DictReader(taskd("results", "grid-1.2", "--sort", "-loss", "--csv").stdout.splitlines()))
    assert [(row["lr"], row["seed"], row["loss"], row["reason"]) for row in rows] == [
        ("1e-3", "2", "2", ""),
        ("1e-3", "1", "1", ""),
        ("0.1", "1", "", "FloatingPointError"),
        ("0.1", "2", "", "FloatingPointError"),
    ]
    assert taskd("fetch", "grid-1.2", "--to", "{lr}/{seed}").stdout == "1e-3/1/model [1].txt\n1e-3/2/model [2].txt\n"
    assert json.loads(taskd("fetch", "grid-1.2", "--to", "again", "--json").stdout) == {
        "files": ["again/model [1].txt", "again/model [2].txt"]
    }
    followed = taskd("logs", "-f", "grid-1.2", "--stdout").stdout.splitlines()
    assert sorted(followed)[:2] == ["lr=1e-3 seed=1\tepoch 1", 'lr=1e-3 seed=1\t{"loss": 1}']


def test_shell_gets_sweep_parameters_as_variables_never_as_code(shared: Cluster) -> None:
    value = "$(exit 1); 'a\" b"
    with Client(shared.head.socket) as client:
        sweep = client.array(["sh", "-c", 'printf %s "$text"'], each=[{"text": value}])
        assert sweep.outcome().is_success
        assert client.find(f"{sweep.id}.1").output() == value.encode()
        with pytest.raises(ApiError, match=r'use "\$text"'):
            client.array(["sh", "-c", "echo {text}"], each=[{"text": value}])


def test_results_table_includes_sweep_tasks_not_yet_created(shared: Cluster) -> None:
    with Client(shared.head.socket, delay="1h") as client:
        sweep = client.array(["echo", "{size}"], each=[{"size": size} for size in (1, "007")])
        assert [(row["size"], row["state"]) for row in sweep.table()] == [("1", "queued"), ("007", "queued")]
        sweep.cancel()


def test_dry_run_prints_commands_and_toml_supports_grids(taskd: Taskd) -> None:
    process = taskd("submit", "--array", "0-20:10", "--dry-run", "--", "echo", "a {}")
    assert (process.stdout, process.stderr) == (
        "echo 'a 0'\necho 'a 10'\necho 'a 20'\n",
        "taskd: 3 tasks would be submitted\n",
    )
    assert taskd("submit", "--dry-run", "--", "echo", "a b").stdout == "echo 'a b'\n"
    Path("run.toml").write_text("""task.squares = { each = ["n=2,3"], shell = 'echo "{\\"square\\": $((n * n))}"' }""")
    process = taskd("submit", "--from-toml", "run.toml", "--wait")
    assert process.returncode == 0, process.stderr
    assert [json.loads(line)["square"] for line in taskd("results", "squares", "--json").stdout.splitlines()] == [4, 9]


def test_retrying_one_task_keeps_rest_of_sweep_visible(taskd: Taskd, tmp_path: Path) -> None:
    rejected = taskd("submit", "--each", "n=1", "2", "--wait", "--", "echo", "{n}")
    assert (rejected.returncode, "separate the values of --each with commas" in rejected.stderr) == (2, True)
    line = f"""echo "{{'n': $n}}"; test $n = 1 || test -e {tmp_path}/fixed"""
    taskd("submit", "--each", "n=1-3", "--name", "partly", "--wait", "--shell", line)
    assert "is not a JSON object" in taskd("show", "partly.1").stdout
    Path("fixed").touch()
    taskd("retry", "partly.2")
    assert "3 of 3  2 succeeded  1 failed" in taskd("wait", "last").stderr
    assert taskd("wait", "partly").returncode == 1
    assert taskd("logs", "partly.3").stdout == "{'n': 3}\n"
    assert taskd("retry", "partly.3").returncode == 0


def _submit_partly_failed_sweep(taskd: Taskd, name: str, *options: str) -> str:
    """Return the ID of a sweep whose first task has failed and whose second waits for the file `go`."""
    line = f"test $n = 2 || test -e {Path.cwd()}/fixed || exit 1; until test -e {Path.cwd()}/go; do sleep 0.05; done"
    sweep = taskd("submit", "-q", "--each", "n=1-2", "--name", name, *options, "--shell", line).stdout.strip()
    assert taskd("wait", f"{sweep}.1").returncode == 1
    Path("fixed").touch()
    return sweep


def test_wait_for_sweep_includes_its_retries(taskd: Taskd) -> None:
    sweep = _submit_partly_failed_sweep(taskd, "awaited")
    merge = taskd("submit", "--after", "awaited", "--", "true").stdout.strip()
    assert taskd("retry", "awaited.1").returncode == 0
    rescue = taskd("submit", "--after", f"failed:{sweep}", "--", "true").stdout.strip()
    Path("go").touch()
    for text in (sweep, "awaited"):
        waited = taskd("wait", text, "--json")
        assert (waited.returncode, json.loads(waited.stdout)["state"]) == (0, "succeeded")
    assert [taskd("wait", task).returncode for task in (merge, rescue)] == [0, 1]

    Path("go").unlink()
    taskd("retry", "awaited.2")
    assert taskd("wait", sweep, "--timeout", "0.2s").returncode == 124
    assert taskd("cancel", f"{sweep}.2").returncode == 0
    assert taskd("wait", sweep).returncode == 1


def test_cancelling_id_of_partial_retry_cancels_whole_sweep(taskd: Taskd) -> None:
    sweep = _submit_partly_failed_sweep(taskd, "whole")
    retried = taskd("retry", "whole", "n=1,2")
    assert "1 task of 2 has not finished" in retried.stderr
    assert taskd("cancel", retried.stdout.strip()).stdout == f"cancelled the whole sweep whole ({sweep[-8:]})\n"
    assert "2 of 2  2 cancelled" in taskd("wait", "whole").stderr


def test_wait_covers_all_tasks_of_very_large_retry(taskd: Taskd) -> None:
    sweep = taskd(
        "submit", "-q", "--name", "vast", "--array", "1-10005", "--max-concurrent", "1", "--", "true"
    ).stdout.strip()
    for command in (["cancel", sweep], ["wait", sweep], ["retry", sweep], ["cancel", sweep], ["wait", sweep]):
        taskd(*command)
    assert taskd("retry", f"{sweep}.10005", "--wait").returncode == 0
    assert taskd("wait", "vast").returncode == 1


def test_retry_respects_max_concurrent(taskd: Taskd) -> None:
    sweep = _submit_partly_failed_sweep(taskd, "limited", "--max-concurrent", "1")
    assert taskd("retry", "limited.1").returncode == 0
    assert "1 not yet created" in taskd("list", "--in", "limited").stdout
    Path("go").touch()
    assert taskd("wait", sweep).returncode == 0
    assert not taskd("results", "limited").stderr


def test_results_csv_escapes_spreadsheet_formulas(taskd: Taskd) -> None:
    result = json.dumps({"=key": '=HYPERLINK("x")', "spaced": " @a", "number": -1.5, "list": [-1]})
    process = taskd("submit", "--each", "x=-1e-3", "--env", f"R={result}", "--wait", "--shell", 'echo "$R" # $x')
    assert process.returncode == 0, process.stderr
    (row,) = csv.DictReader(taskd("results", "last", "--csv").stdout.splitlines())
    cells = [row[column] for column in ("'=key", "spaced", "number", "list", "x")]
    assert cells == ['\'=HYPERLINK("x")', "' @a", "-1.5", "[-1]", "-1e-3"]


def test_retried_sweep_is_listed_as_one_row_and_keeps_fetch_destination(taskd: Taskd) -> None:
    Path("job.sh").write_text('test "$1" = 1 && echo done > "$1.txt"')
    grid = ["--name", "fixed", "--each", "n=1-3", "--send", "job.sh", "--fetch", "*.txt", "--to", "out"]
    taskd("submit", *grid, "--wait", "--", "sh", "job.sh", "{n}")
    Path("job.sh").write_text('echo done > "$1.txt"')

    assert taskd("retry", "fixed.2", "--wait").returncode == 0
    (row,) = taskd("list", "--name", "fixed").stdout.splitlines()[1:]
    assert (row.split()[1], row.endswith("2 succeeded, 1 failed")) == ("failed", True)

    full_retry = taskd("retry", "fixed", "--wait")
    assert (full_retry.returncode, full_retry.stderr.splitlines()[-1].startswith("3 of 3  3 succeeded")) == (0, True)
    assert sorted(os.listdir("out")) == ["1.txt", "2.txt", "3.txt"]
    (row,) = taskd("list", "--name", "fixed").stdout.splitlines()[1:]
    assert (row.split()[1], row.endswith("3 succeeded")) == ("succeeded", True)
    assert len(taskd("list", "--name", "fixed", "--json").stdout.splitlines()) == 1


@pytest.mark.parametrize("seed", range(3))
def test_state_counts_of_retried_sweep_match_its_results(shared: Cluster, seed: int) -> None:
    rng = random.Random(seed)
    head = shared.head
    ids = head.submit({"shell": "test $(od -An -N1 -tu1 /dev/urandom) -lt 128", "array": {"numbers": "1-12"}})
    head.wait(ids)
    for _ in range(3):
        numbers = rng.sample(range(1, 13), rng.randint(1, 6))
        ids += head.ok("POST", "/v1/tasks/retry", {"ids": [f"{ids[-1]}.{number}" for number in numbers]})["ids"]
        if rng.random() < 0.3:
            head.ok("POST", "/v1/tasks/cancel", {"ids": ids[-1:]})
        head.wait(ids)
        with Client(head.socket) as client:
            states = Counter(result.state for result in client.handle(ids[0]).results())
        for task_id in ids:
            count = head.ok("GET", f"/v1/tasks/{task_id}")["count"]
            assert {word: number for word, number in count.items() if number} == {**states, "total": 12}


def test_retry_overrides_memory_timeout_and_constraints(taskd: Taskd, shared: Cluster) -> None:
    old = ["--timeout", "0.1s", "--cpus", "1", "--constraint", "node!=elsewhere", "--constraint", "!slow"]
    assert taskd("submit", *old, "--fetch", "x", "--wait", "--shell", "sleep 1; echo 1 >x").returncode == 124
    rejected = taskd("retry", "last", "--constraint", "node=")
    assert (rejected.returncode, "--constraint: " in rejected.stderr) == (2, True)
    process = taskd("retry", "last", "--timeout", "1m", "--memory", "200M", "--constraint", "node=worker1", "--wait")
    assert (process.returncode, Path("x").read_text()) == (0, "1\n")
    new = shared.head.ok("GET", f"/v1/tasks/{process.stdout.strip()}")
    assert (new["timeout"], new["resources"].keys()) == (60, {"cpus", "memory"})
    assert new["constraints"] == ["!slow", "files", "node=worker1"]
    with Client(shared.head.socket) as client:
        again = client.handle(new["id"]).retry(memory=0, timeout=0).info()
    assert (again.timeout, again.resources, again.constraints) == (0, {"cpus": 1}, new["constraints"])


def test_task_that_no_worker_can_run_is_listed_as_stuck(taskd: Taskd) -> None:
    task_id = taskd("submit", "--name", "huge", "--gpus", "99", "--", "true").stdout.strip()
    assert "stuck: no connected worker could ever run it" in taskd("list", "--name", "huge").stdout
    taskd("cancel", task_id)


def test_retries_fetch_to_original_directory_and_detect_name_conflicts(
    taskd: Taskd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    line = "echo $TASKD_TASK_ID >o; touch -d 2020-01-01 o"
    ids = [taskd("submit", "--fetch", "o", "--to", "res", "--wait", "--shell", line).stdout.strip() for _ in range(2)]
    (tmp_path / "other/res").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "other")
    process = taskd("retry", *ids, "--wait")
    assert (process.returncode, "the same name: ../res/task-" in process.stderr, os.listdir("res")) == (0, True, [])


def test_retried_sweep_reports_unmatched_fetch_patterns(taskd: Taskd) -> None:
    taskd("submit", "--array", "1-2", "--fetch", "none", "--wait", "--", "true", "{}")
    assert "2 tasks: no file matches --fetch none" in taskd("retry", "last.1-2", "--wait").stderr


def test_running_sweep_is_listed_under_original_id_after_retry(taskd: Taskd) -> None:
    line = 'test "$n" = 2 && sleep 600'
    sweep = taskd("submit", "--name", "open", "--each", "n=1,2", "--shell", line).stdout.strip()
    taskd("wait", f"{sweep}.1")
    taskd("retry", f"{sweep}.1", "--wait")
    rows = [row.split()[:2] for row in taskd("list", "--name", "open").stdout.splitlines()[1:]]
    taskd("cancel", sweep)
    assert rows == [[sweep[-8:], "running"]]


def test_failed_pipeline_prints_root_cause_last(taskd: Taskd) -> None:
    steps = [
        "[task.trim]\neach = ['n=1-12']\nshell = 'echo S$n.fq is damaged >&2; false'",
        "[task.count]\nafter = ['trim']\neach = ['n=1-12']\nfetch = ['out']\nargv = ['echo', '{n}']",
        "[task.merge]\nafter = ['count']\nargv = ['true']",
    ]
    Path("flow.toml").write_text("\n".join(steps))
    *_, count, _, effects, _, cause = taskd("submit", "--from-toml", "flow.toml", "--wait").stderr.splitlines()
    assert count.startswith("25 of 25  12 failed  13 cancelled")
    assert effects == "cancelled because of an earlier task: count, merge"
    assert cause == "  all 12 failed: S{n}.fq is damaged"


def test_each_line_option_substitutes_dir_name_and_stem_placeholders(taskd: Taskd) -> None:
    Path("in").mkdir()
    Path("in/a [1].txt").touch()
    Path("b.txt").touch()
    Path("list").write_text("in/a [1].txt\nb.txt\n")
    copy = "{.dir}/{.stem}.copy"
    taskd("submit", "--each-line=list", "--send={.dir}/{.name}", "--fetch", copy, "--wait", "--", "cp", "{}", copy)
    assert sorted(map(str, Path().rglob("*.copy"))) == ["b.copy", "in/a [1].copy"]
    assert "`{.stem}` is not substituted" in taskd("submit", "--each-line=list", "--shell", "echo {.stem}").stderr


def test_path_placeholders_are_not_substituted_in_numeric_array(taskd: Taskd) -> None:
    assert taskd("submit", "--array=7-7", "--dry-run", "echo", "{}", "{.name}").stdout == "echo 7 '{.name}'\n"


def test_schedule_warns_about_shell_expanded_glob(taskd: Taskd) -> None:
    for name in "abc":
        Path(f"{name}.csv").touch()
    add = ["schedule", "add", "counts", "--cron", "0 0 29 2 *", "--cwd", ".", "--", "wc", "a.csv", "b.csv"]
    assert "--shell" not in taskd(*add).stderr
    assert "If you typed *.csv" in taskd(*add, "c.csv").stderr


def test_documented_cron_script_processes_only_new_files_and_recovers_from_outage(
    shared: Cluster, tmp_path: Path
) -> None:
    def run_nightly(*new: str, socket: Path = shared.head.socket) -> tuple[bool, set[str]]:
        """Add these photos and run the crontab line. Return whether it succeeded and the results that it fetched."""
        for name in new:
            (photos / f"in/{name}.png").write_text("damaged" if name == "bad" else "photo")
            os.utime(photos / f"in/{name}.png", (1, 1))
        variables = {"HOME": str(tmp_path), "PATH": "/usr/bin:/bin", "TASKD_SOCKET": str(socket)}
        process = subprocess.run(["sh", "-c", line], env=variables, stdin=subprocess.DEVNULL, check=False)
        results = list(photos.glob("out/*.jpg"))
        for path in results:
            path.unlink()
        return process.returncode == 0, {path.stem for path in results}

    blocks = fences((Path(__file__).parents[2] / "docs/how-to/cron-jobs.md").read_text())
    line = next(it.text for it in blocks if "nightly.sh" in it.text).split(maxsplit=5)[5]
    photos = tmp_path / "photos"
    photos.mkdir()
    (photos / "nightly.sh").write_text(next(it.text for it in blocks if "flock" in it.text))
    outage = "if rm outage 2>/dev/null; then echo 5b3f2a1c; exit 3; fi"  # as if the daemon stopped during the wait
    programs = tmp_path / ".local/bin"
    programs.mkdir(parents=True)
    for name, code in {
        "convert": 'cp "$1" "$2" && grep -q photo "$1"',
        "taskd": f'{outage}; shift; exec {sys.executable} -m taskd submit --env PATH "$@"',  # for `convert`
    }.items():
        (programs / name).write_text(f"#!/bin/sh\n{code}\n")
        (programs / name).chmod(0o755)

    assert run_nightly() == (False, set())  # The directory is missing.
    (photos / "in").mkdir()
    odd = {"a b", "-rf", "Jürgen's $(id) [1] {a,b}*", "two\nlines"}
    assert run_nightly(*odd, "bad", os.fsdecode(b"\xff")) == (False, odd)
    assert run_nightly() == (True, set())
    with open(photos / ".lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert run_nightly("late") == (True, set())
    assert run_nightly(socket=tmp_path / "off") == (False, set())
    (photos / "outage").touch()
    assert run_nightly() == (False, set())
    assert run_nightly("new") == (True, {"late", "new"})


def test_parameter_names_can_contain_dots(taskd: Taskd) -> None:
    each = ["--each=optim.lr=0.1,0.2", "--each=net=a/b.c", "--each=net.name=d/e.f"]
    process = taskd(
        "submit", *each, "--dry-run", "echo", "{optim.lr},{net.stem},{net.name},{net.name.stem}", "{optim_lr}"
    )
    assert process.stdout.splitlines()[0] == "echo 0.1,b,d/e.f,e '{optim_lr}'"
    assert process.stderr == "taskd: 2 tasks would be submitted\n"
    taskd("submit", *each, "--name=dots", "--fetch=out", "--wait", "--shell", 'echo "Test score: $optim_lr" | tee out')
    assert taskd("fetch", "dots", "optim.lr=0.2", "--to", "{optim.lr}/{net.name.stem}").stdout == "0.2/e/out\n"
    for column in ("-optim.lr", "-test_score"):
        rows = csv.DictReader(taskd("results", "dots", "--sort", column, "--csv").stdout.splitlines())
        assert [row["output.Test score"] for row in rows] == ["0.2", "0.1"]
    assert (
        "two names map to the same shell variable"
        in taskd("submit", "--each=a.b=1", "--each=a_b=2", "--shell", "true").stderr
    )


def test_nested_results_are_sortable(taskd: Taskd) -> None:
    taskd("submit", "--each=k=10.5,9.5,1e-05", "--wait", "echo", '{"val": {"loss": {k} } }')
    rows = csv.DictReader(taskd("results", "last", "--sort", "val.loss", "--csv").stdout.splitlines())
    assert [row["k"] for row in rows] == ["1e-05", "9.5", "10.5"]


def test_values_with_different_units_are_never_ranked_against_each_other(taskd: Taskd) -> None:
    taskd("submit", "--each=rate=1.2 Gbit/s,950 Mbit/s,80 Mbit/s", "--wait", "echo", "speed: {rate}, size: 3 km")
    ambiguous = taskd("results", "last", "--sort", "speed")
    assert (ambiguous.returncode, "specify one column by its full name" in ambiguous.stderr) == (2, True)

    one_unit = taskd("results", "last", "--sort", "speed (Mbit/s)", "--csv")
    assert [row["index"] for row in csv.DictReader(one_unit.stdout.splitlines())] == ["3", "2", "1"]
    assert "speed (Gbit/s) have another unit" in one_unit.stderr

    assert "different units (Gbit/s, Mbit/s)" in taskd("results", "last", "--sort", "rate").stderr
    unambiguous = taskd("results", "last", "--sort", "size", "--csv")
    assert (unambiguous.returncode, unambiguous.stderr) == (0, "")
