"""How retrying some tasks affects the rest of their sweep and its dependents."""

from pathlib import Path

from taskd.client import Client
from tests.support.cluster import Cluster, eventually


def test_sweep_retry_keeps_each_tasks_latest_options(shared: Cluster, tmp_path: Path) -> None:
    with Client(shared.head.socket, timeout=300) as client:
        sweep = client.array(["test", "-e", tmp_path / "fixed"], each=range(3))
        sweep.wait()
        client.find(f"{sweep.id}.2").retry(timeout=100).wait()
        (tmp_path / "fixed").touch()
        sweep.retry()
        assert sweep.outcome().is_success
        assert [client.handle(task.id).info().timeout for task in sweep.results()] == [300, 100, 300]


def test_files_of_earlier_run_can_be_fetched_by_its_id(shared: Cluster, tmp_path: Path) -> None:
    with Client(shared.head.socket, fetch=["out"]) as client:
        first = client.find(client.array(["sh", "-c", "echo good >out"], each=[1]).id + ".1")
        first.wait()
        first.retry(constraints=["node=none"]).cancel()
        assert [Path(path).read_text() for path in first.fetch(tmp_path)] == ["good\n"]


def test_pending_dependent_task_waits_again_when_task_of_finished_sweep_is_retried(shared: Cluster) -> None:
    with Client(shared.head.socket) as client:
        sweep = client.array(["true"], each=[1])
        other = client.submit_command(["true"], delay="1h")
        merge = client.submit_command(["true"], after=[sweep, other.ended])
        eventually(lambda: sweep.done() and sweep.id[-8:] not in merge.explain().text)
        retry = client.find(f"{sweep.id}.1").retry(constraints=["node=none"])
        eventually(lambda: sweep.id[-8:] in merge.explain().text)
        other.cancel()
        retry.cancel()
        assert merge.outcome().reason_code == "dependency"
