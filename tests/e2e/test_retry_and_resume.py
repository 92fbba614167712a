"""On real daemons, a retry runs the fixed code, and a task with --resume continues from its checkpoint."""

import asyncio
import json
from pathlib import Path

import pytest

from taskd.cli.main import run as taskd
from taskd.client import ApiError, AsyncClient, Client
from taskd.errors import InvalidRequest
from tests.support.cluster import Cluster
from tests.support.replicas import replicas

# Each attempt runs three of the nine steps and then sleeps until it times out, unless the argument is "straight".
TRAINING = """
step=0; value=1
test -e ckpt/state && read step value < ckpt/state
save() { mkdir -p ckpt; echo $step $value > ckpt/state; }
trap 'save; exit 1' TERM
while [ $step -lt 9 ]; do
    step=$((step + 1)); value=$(((value * 31 + step) % 1000003))
    if [ $step = 3 -o $step = 6 ] && [ "$1" != straight ]; then sleep 600 & wait; fi
done
save; echo $value
"""


@pytest.fixture
def work_dir(shared: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The user's working directory."""
    monkeypatch.setenv("TASKD_SOCKET", str(shared.daemons[1].socket))
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "work"


def test_retry_reruns_failed_sweep_tasks_with_fixed_code(
    work_dir: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    Path("requirements.in").touch()
    Path("sim.sh").write_text("test $(($1 % 3)) != 0 && echo old > $1.out")
    options = ["--array", "1-6", "--send", ".", "--fetch", "{}.out"]
    assert taskd(["submit", *options, "--", "sh", "sim.sh", "{}"]) == 0
    assert taskd(["wait", "last"]) != 0
    assert taskd(["retry", "--same-files", "last"]) == 0
    assert taskd(["wait", "last"]) != 0

    Path("sim.sh").write_text("echo new > $1.out")
    Path("requirements.in").rename("notes.txt")
    monkeypatch.chdir(work_dir.parent)
    capfd.readouterr()
    assert taskd(["retry", "last"]) == 0
    assert f"submitted in {work_dir}; files have changed" in capfd.readouterr().err
    assert taskd(["wait", "last"]) == 0
    assert taskd(["fetch", "last"]) == 0
    assert [Path(f"{number}.out").read_text() for number in range(1, 7)] == ["old\n", "old\n", "new\n"] * 2


def test_retry_does_not_report_input_file_fetched_before_submission_as_changed(
    work_dir: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert taskd(["run", "-n", "--fetch", "input", "--shell", "echo 1 >input"]) == 0
    assert taskd(["run", "-n", "--resume", "--send", ".", "--", "false"]) == 1
    assert taskd(["retry", "last", "--wait"]) == 1
    assert "no file has changed since it was sent" in capfd.readouterr().err


def test_bulk_retry_resends_input_files_and_warns_for_task_submitted_from_other_machine(
    work_dir: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    for name in "abc":
        Path(f"{name}.sh").write_text("exit 1")
    tables = (f'[task.{name}]\nargv = ["sh", "{name}.sh"]\nsend = ["{name}.sh"]\n' for name in "ab")
    Path("tasks.toml").write_text("".join(tables))
    label = ["--label", f"test={work_dir.parent.name}"]
    assert taskd(["submit", *label, "--wait", "--from-toml", "tasks.toml"]) != 0
    with monkeypatch.context() as other_machine:
        other_machine.setenv("XDG_CACHE_HOME", str(work_dir / "other"))
        assert taskd(["submit", *label, "--wait", "--name", "c", "--send", "c.sh", "--", "sh", "c.sh"]) != 0
    for name in "abc":
        Path(f"{name}.sh").write_text(f"echo fixed {name}")

    capfd.readouterr()
    assert taskd(["retry", *label, "--json"]) == 0
    out, err = capfd.readouterr()
    with Client() as client:
        retries = {client.handle(task_id).info().name: client.handle(task_id) for task_id in json.loads(out)["ids"]}
        client.wait(retries.values())
        assert {name: task.output() for name, task in retries.items()} == {
            "a": b"fixed a\n",
            "b": b"fixed b\n",
            "c": b"",
        }
    assert f"task {retries['c'].id[-8:]} uses the files that were sent before" in err


def test_client_retry_resends_data_and_project_and_rejects_deleted_path(work_dir: Path) -> None:
    Path(".git").mkdir()
    Path("code").mkdir()
    script = work_dir / "code/run.sh"
    script.write_text("echo old; cat ../table")
    table = work_dir.parent / "table"
    table.write_text("1")

    async def scenario() -> None:
        async with AsyncClient() as client:
            first = await client.submit_command("cd code; sh run.sh", project=True, data=[table])
            await first.wait()
            script.write_text("echo new; cat ../table")
            table.write_text("22")
            second = await first.retry()
            await second.wait()
            assert await second.output() == b"new\n22"

            table.unlink()
            with pytest.raises(InvalidRequest, match=r"table: No such file or directory\. .* add same_files=True"):
                await second.retry()
            third = await second.retry(same_files=True)
            await third.wait()
            assert await third.output() == b"new\n22"

    asyncio.run(scenario())


def test_task_resumed_after_two_timeouts_matches_uninterrupted_run(
    work_dir: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    Path("train.sh").write_text(TRAINING)
    with Client(send=["train.sh"]) as client:
        straight = client.submit_command(["sh", "train.sh", "straight"])
        straight.result()
        options = ["--resume", "--retries", "3", "--timeout", "3s", "--backoff", "0s", "--fetch", "ckpt/"]
        assert taskd(["run", "-n", *options, "--send", "train.sh", "--", "sh", "train.sh"]) == 0
        assert capfd.readouterr().out.encode() == straight.output()
        detail = client.find("last").info()
    assert [attempt.outcome for attempt in detail.attempts] == ["timeout", "timeout", "ok"]
    assert Path("ckpt/state").read_text().startswith("9 ")


def test_array_tasks_resume_independently_across_attempts_and_retries(work_dir: Path) -> None:
    Path("log").write_text("sent ")
    Path("count.sh").write_text('printf "$1 " >> log; test $(wc -w < log) -gt $((2 * $1))')
    with Client(send=["count.sh", "log"], fetch=["log"], resume=True, retries=1, backoff=0) as client:
        with pytest.warns(UserWarning, match="resume from one checkpoint, which is sent: log"):
            sweep = client.array(["sh", "count.sh", "{}"], numbers="1-3")
        sweep.wait()
        sweep.retry().wait()
        sweep.retry().wait()
        sweep.fetch("{#}")
    assert [Path(f"{n}/log").read_text() for n in (1, 2, 3)] == ["sent " + f"{n} " * 2 * n for n in (1, 2, 3)]


def test_second_retry_of_same_id_resumes_from_first_retry(work_dir: Path) -> None:
    Path(".git").mkdir()
    Path("deep").mkdir()
    with pytest.MonkeyPatch.context() as patch, Client(project=True, fetch=["log", "fixed"], resume=True) as client:
        patch.chdir("deep")
        task = client.submit_command("printf x >> log; test -e fixed || echo once > fixed; cat log; exit 1")
        task.wait()
        task.retry().wait()
        last = task.retry()
        last.wait()
        assert last.output() == b"xxx"
        assert sorted(last.fetch(work_dir / "back")) == [f"{work_dir}/back/fixed", f"{work_dir}/back/log"]


def test_resumable_task_runs_in_scratch_directory_and_rejects_cwd_option(work_dir: Path) -> None:
    with Client(resume=True) as client:
        task = client.submit_command('test "$PWD" = "$TASKD_TASK_DIR"')
        task.result()
        with pytest.raises(ApiError, match="omit `cwd` or `resume`"):
            client.submit_command(["true"], cwd=str(work_dir))


def test_submit_wait_reports_which_sweep_tasks_resumed_from_earlier_attempt(
    work_dir: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    script = "test {#} = 1 -o -e state || ! touch state"
    assert taskd(["submit", "--resume", "--retries=1", "--array=1-2", "--wait", "--shell", script]) == 0
    assert capfd.readouterr().err.count("attempt 2 continues") == 1


def test_wait_reports_starting_point_of_retry_once_and_that_of_first_attempt_never(
    work_dir: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert taskd(["submit", "--resume", "--wait", "--shell", "test -e state || ! touch state"]) == 1
    assert "from the beginning" not in capfd.readouterr().err
    assert taskd(["retry", "last", "--wait"]) == 0
    assert capfd.readouterr().err.count(" continues ") == 1


def test_retry_after_success_starts_from_scratch(work_dir: Path) -> None:
    with Client(resume=True) as client:
        task = client.submit_command("printf x >> log; cat log")
        task.wait()
        again = task.retry()
        again.wait()
        assert (next(iter(again.results())).origins, again.output()) == ((), b"x")


def test_checkpoint_survives_leader_failover(tmp_path: Path) -> None:
    script = "test -e model && exec wc -c model; head -c 200000 /dev/urandom > model; exit 1"
    with replicas(tmp_path, 2, 1) as lab, Client(lab.workers[0].socket) as client:
        task = client.submit_command(script, fetch=["model"], resume=True)
        task.wait()
        lab.schedulers[0].kill()
        lab.wait_leader(2)
        for cache in tmp_path.glob("*/worker/files/*"):
            cache.unlink()
        again = task.retry()
        again.result()
        assert again.output() == b"200000 model\n"
