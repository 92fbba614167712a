"""The `outcome` label of `taskd_tasks_finished_total`."""

from types import SimpleNamespace

from taskd.core.tasks.spec import Backoff, Condition, Outcome
from taskd.daemon.status.metrics import NodeCollector
from taskd.scheduler.stats import Histogram
from tests.scheduler.lab import Lab


def finished_by_outcome(lab: Lab) -> dict[str, float]:
    shell = SimpleNamespace(
        node=lab.hosts[1].node, is_leader=False, term=None, loop_lag=Histogram(), commit_seconds=Histogram(), store=None
    )
    families = NodeCollector(shell, lambda: 0, list, list).collect()
    (family,) = (family for family in families if family.name == "taskd_tasks_finished")
    return {sample.labels["outcome"]: sample.value for sample in family.samples}


def test_cancelled_task_counts_as_cancelled_regardless_of_attempts() -> None:
    lab = Lab(1)
    (queued,) = lab.submit(constraints=("os=none",))
    lab.submit(after=(Condition(queued),))
    running, retrying = lab.submit(2, retries=1, backoff=Backoff(initial_s=100.0))
    lab.exit_task(retrying, Outcome.EXIT_NONZERO)
    lab.cancel(queued, running, retrying)
    lab.exit_task(running, Outcome.SIGNAL)
    lab.run(1.0)
    assert finished_by_outcome(lab) == {"cancelled": 4}


def test_outcome_label_of_uncancelled_task_is_expired_or_that_of_last_attempt() -> None:
    lab = Lab(1)
    lab.submit(constraints=("os=none",), deadline_utc=lab.utc + 1)
    good, bad = lab.submit(2)
    lab.exit_task(good)
    lab.exit_task(bad, Outcome.EXIT_NONZERO)
    lab.run(3.0)
    assert finished_by_outcome(lab) == {"expired": 1, "ok": 1, "exit_nonzero": 1}
