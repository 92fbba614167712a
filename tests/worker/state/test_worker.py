"""The worker state machine in isolation, observed through its effects."""

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.spec import SERVICE_TIMEOUT_S, Outcome, Report, TaskSpec, decode_report, encode, to_milli_units
from taskd.protocol import messages as msg
from taskd.protocol.messages import EMPTY_OFFER
from taskd.worker.state.reports import FINISHED_BYTES_MAX, REPORT_S
from taskd.worker.state.run_queue import SCANNED_MAX
from taskd.worker.state.worker import (
    INTERRUPT_GRACE_S,
    INVENTORY_S,
    RESTART_TIMEOUT_S,
    STOP_ACK_TIMEOUT_S,
    Worker,
)
from tests.support.core_simulation import info, offer

TERM = msg.Term(3, 1, 9)
NOW = 100.0


class WorkerDriver:
    """Drives a worker (node 11) whose leader is node 1, and returns the worker's effects."""

    def __init__(self, offered: msg.Offer | None = None, is_registered: bool = True) -> None:
        self.worker = Worker(info(11, "worker"), offered or offer(2), float, float)
        self._ids = 0
        if is_registered:
            self.register()

    def register(self, term: msg.Term = TERM, sender: int = 1) -> list[fx.Effect]:
        self.worker.on_leading(sender, msg.Leading(term), NOW)
        self.worker.on_registered(sender, msg.Registered(term), NOW)
        return self.settle()

    def settle(self, now: float = NOW) -> list[fx.Effect]:
        return self.worker.end_tick(now)

    def keys(self, count: int = 1) -> list[msg.AttemptKey]:
        new_keys = []
        for _ in range(count):
            self._ids += 1
            new_keys.append(msg.AttemptKey(self._ids.to_bytes(16, "big"), 1, TERM, 1))
        return new_keys

    def run(self, *keys: msg.AttemptKey, type: str = "command", **options: object) -> list[fx.Effect]:
        spec = encode(TaskSpec(type, **options))  # type: ignore[arg-type]
        self.worker.on_run(1, msg.Run(TERM, tuple(msg.Assignment(key, spec) for key in keys)), NOW)
        return self.settle()

    def progress(
        self, started: list[msg.AttemptKey] | None = None, ended: dict[msg.AttemptKey, Outcome] | None = None,
        now: float = NOW, report: bytes = b"",
    ) -> list[fx.Effect]:  # fmt: skip
        self.worker.on_progressed(
            ev.Progressed(
                [msg.AttemptStarted(key, now) for key in started or []],
                [msg.AttemptEnded(key, outcome, now, now, report) for key, outcome in (ended or {}).items()],
            ),
            now,
        )
        return self.settle(now)


@pytest.fixture
def driver() -> WorkerDriver:
    return WorkerDriver()


def select(kind: type, effects: list[fx.Effect]) -> list[object]:
    """Return the effects of type `kind` or, if it is a message type, the sent messages of that type."""
    if issubclass(kind, msg.Message):
        return [it.message for it in effects if isinstance(it, fx.Send) and type(it.message) is kind]
    return [it for it in effects if type(it) is kind]


def launched(effects: list[fx.Effect]) -> list[msg.AttemptKey]:
    return [launch.key for start in select(fx.Start, effects) for launch in start.attempts]  # type: ignore[attr-defined]


def finished(effects: list[fx.Effect]) -> dict[msg.AttemptKey, int]:
    messages: list[msg.Finished] = select(msg.Finished, effects)  # type: ignore[assignment]
    return {ended.key: ended.outcome for message in messages for ended in message.attempts}


# -- The leader --------------------------------------------------------------------------------------------------------


def test_worker_persists_election_term_before_following_leader(driver: WorkerDriver) -> None:
    driver = WorkerDriver(is_registered=False)
    driver.worker.on_leading(1, msg.Leading(TERM), NOW)
    assert driver.settle() == [
        fx.WriteJournal(TERM, [], [], []),
        fx.Follow(1, TERM),
        fx.Send(1, msg.Register(offer(2), (), (), TERM)),
    ]


def test_worker_registration_tells_new_leader_its_most_recent_attempt(driver: WorkerDriver) -> None:
    first, last = driver.keys(2)
    driver.run(first, last)
    driver.progress(ended={first: Outcome.OK, last: Outcome.OK})
    driver.worker.on_acknowledged(1, msg.Acknowledged(TERM, (first, last)), NOW)
    next_term = msg.Term(TERM.epoch + 1, 2, 1)
    driver.worker.on_leading(2, msg.Leading(next_term), NOW)
    assert fx.Send(2, msg.Register(offer(2), (), (), next_term, newest=last)) in driver.settle()


def test_only_the_leader_can_announce_or_resign_leadership() -> None:
    driver = WorkerDriver(is_registered=False)
    driver.worker.on_leading(2, msg.Leading(TERM), NOW)
    assert driver.settle() == []
    driver.register()
    driver.worker.on_leading(1, msg.Leading(None), NOW)
    assert driver.settle() == [fx.Follow(None, None)]


def test_stale_leader_is_sent_the_newer_term(driver: WorkerDriver) -> None:
    driver.worker.on_leading(1, msg.Leading(msg.Term(2, 1, 9)), NOW)
    effects = driver.settle()
    assert select(msg.Register, effects) == [msg.Register(EMPTY_OFFER, (), (), TERM)]
    assert driver.worker.term == TERM


@pytest.mark.parametrize("sender", [1, 2])
@pytest.mark.parametrize("term", [TERM, msg.Term(2, 1, 9), msg.Term(4, 1, 9)])
def test_worker_ignores_commands_unless_from_current_leader_and_term(
    driver: WorkerDriver, sender: int, term: msg.Term
) -> None:
    (key,) = driver.keys()
    driver.worker.on_run(sender, msg.Run(term, (msg.Assignment(key, encode(TaskSpec("command"))),)), NOW)
    is_obeyed = (sender, term) == (1, TERM)
    assert launched(driver.settle()) == ([key] if is_obeyed else [])
    driver.worker.on_cancel(sender, msg.Cancel(term, (key,)), NOW)
    assert select(fx.Terminate, driver.settle()) == ([fx.Terminate(key, 5.0)] if is_obeyed else [])
    driver.worker.on_recall(sender, msg.Recall(term, (key,)), NOW)
    assert driver.settle() == []


def test_registration_lists_all_attempts_and_pending_outcomes(driver: WorkerDriver) -> None:
    running, waiting, unacknowledged = driver.keys(3)
    driver.run(unacknowledged)
    driver.progress(ended={unacknowledged: Outcome.OK})
    driver.run(running, *driver.keys(1))
    driver.run(waiting)
    driver.worker.on_peer_down(ev.PeerDown(1, "cut"), NOW)
    driver.settle()
    driver.worker.on_leading(1, msg.Leading(TERM), NOW)
    (register,) = select(msg.Register, driver.settle())
    assert isinstance(register, msg.Register)
    assert {running, waiting} < set(register.held)
    assert register.unacknowledged == (unacknowledged,)
    driver.worker.on_registered(1, msg.Registered(TERM), NOW)
    assert finished(driver.settle()) == {unacknowledged: Outcome.OK}


def test_attempt_lists_sent_to_leader_stay_within_message_limit_after_failover() -> None:
    """No message exceeds the leader's limit, and attempts that the worker cannot list never run on it."""
    limit = msg.ATTEMPTS_MAX
    driver = WorkerDriver(offer(limit))
    unacknowledged, assigned = driver.keys(limit), driver.keys(limit + 3)
    driver.run(*unacknowledged)
    driver.progress(ended=dict.fromkeys(unacknowledged, Outcome.OK))
    driver.run(*assigned)
    driver.progress(ended={assigned[0]: Outcome.OK})
    driver.worker.on_ticked(ev.Ticked(), NOW + INVENTORY_S)
    assert select(msg.Inventory, driver.settle(NOW + INVENTORY_S)) == [], (
        "the leader would consider the unlisted attempts lost"
    )
    effects = driver.register(msg.Term(4, 2, 9), 2)
    (register,) = select(msg.Register, effects)
    running = assigned[1 : limit + 1]
    assert register.held == tuple(running)  # type: ignore[attr-defined]
    assert [len(it.attempts) for it in select(msg.Finished, effects)] == [limit, 1]  # type: ignore[attr-defined]
    assert launched(driver.progress(ended=dict.fromkeys(running, Outcome.OK))) == []


def test_attempts_started_while_disconnected_are_reported_after_reconnecting(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key)
    driver.worker.on_peer_down(ev.PeerDown(1, "cut"), NOW)
    assert select(fx.WriteJournal, driver.progress(started=[key])) == [fx.WriteJournal(None, [key], [], [])]
    effects = driver.register()
    assert select(msg.Started, effects) == [msg.Started((msg.AttemptStarted(key, NOW),))]


def test_result_of_attempt_finishing_during_reconnect_is_sent_once(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key)
    driver.worker.on_peer_down(ev.PeerDown(1, "cut"), NOW)
    driver.worker.on_leading(1, msg.Leading(TERM), NOW)
    driver.worker.on_registered(1, msg.Registered(TERM), NOW)
    effects = driver.progress(ended={key: Outcome.OK})
    assert len(select(msg.Finished, effects)) == 1


def test_registration_acknowledgment_from_wrong_term_or_node_is_ignored() -> None:
    driver = WorkerDriver(is_registered=False)
    driver.worker.on_leading(1, msg.Leading(TERM), NOW)
    driver.settle()
    driver.worker.on_registered(1, msg.Registered(msg.Term(2, 1, 1)), NOW)
    driver.worker.on_registered(2, msg.Registered(TERM), NOW)
    assert driver.worker.next_deadline() is None


def test_periodic_attempt_inventory_is_complete_and_sent_only_while_registered(driver: WorkerDriver) -> None:
    running, waiting, unacknowledged = driver.keys(3)
    driver.run(unacknowledged)
    driver.progress(ended={unacknowledged: Outcome.OK})
    driver.run(running, waiting, *driver.keys(1))
    due = NOW + INVENTORY_S
    driver.worker.on_ticked(ev.Ticked(), due - 1)
    assert driver.worker.next_deadline() == due
    driver.worker.on_ticked(ev.Ticked(), due)
    (inventory,) = select(msg.Inventory, driver.settle(due))
    assert isinstance(inventory, msg.Inventory)
    assert inventory.runs_seen == 2
    assert {running, waiting, unacknowledged} < set(inventory.keys)
    driver.worker.on_leading(1, msg.Leading(msg.Term(TERM.epoch + 1, 1, 1)), due)
    driver.worker.on_ticked(ev.Ticked(), due + INVENTORY_S)
    assert not select(msg.Inventory, driver.settle()), "Run messages are not counted until the worker registers again"


# -- Attempts ----------------------------------------------------------------------------------------------------------


def test_attempts_start_in_assignment_order(driver: WorkerDriver) -> None:
    """Only the leader knows the fair order; the worker must not reorder by priority."""
    driver = WorkerDriver(offer(1))
    blocking, first, second = driver.keys(3)
    driver.run(blocking)
    driver.run(first, priority=1)
    driver.run(second, priority=2)
    assert launched(driver.progress(ended={blocking: Outcome.OK})) == [first]
    assert launched(driver.progress(ended={first: Outcome.OK})) == [second]


def test_duplicate_assignment_is_ignored(driver: WorkerDriver) -> None:
    running, ended = driver.keys(2)
    driver.run(running, ended)
    driver.progress(ended={ended: Outcome.OK})
    assert launched(driver.run(running, ended)) == []


def test_smaller_attempts_start_ahead_of_one_waiting_for_resources() -> None:
    driver = WorkerDriver(offer(4, gpus=1))
    first, second, small = driver.keys(3)
    driver.run(first, resources={"gpus": 1000})
    assert launched(driver.run(second, resources={"gpus": 1000}, priority=9)) == []
    assert launched(driver.run(small)) == [small]
    assert launched(driver.progress(ended={first: Outcome.OK})) == [second]


def test_run_queue_scans_limited_number_of_attempts_for_one_that_fits_free_resources() -> None:
    driver = WorkerDriver(offer(4, gpus=1))
    first, *others = driver.keys(1 + SCANNED_MAX)
    driver.run(first, resources={"gpus": 1000})
    driver.run(*others, resources={"gpus": 1000}, priority=1)
    (small,) = driver.keys()
    assert launched(driver.run(small)) == []
    assert launched(driver.progress(ended={first: Outcome.OK})) == [others[0], small]


def test_attempt_with_unsupported_task_type_or_resources_is_returned_to_leader(driver: WorkerDriver) -> None:
    wrong_type, too_large = driver.keys(2)
    assert finished(driver.run(wrong_type, type="nowhere")) == {wrong_type: Outcome.PREEMPTED}
    assert finished(driver.run(too_large, resources={"gpus": 1})) == {too_large: Outcome.PREEMPTED}


def test_revoked_prefetched_attempts_do_not_accumulate_in_run_queue(driver: WorkerDriver) -> None:
    blocking = driver.keys(2)
    driver.run(*blocking)
    for _ in range(1000):
        (key,) = driver.keys()
        driver.run(key)
        driver.worker.on_recall(1, msg.Recall(TERM, (key,)), NOW)
        assert finished(driver.settle()) == {key: Outcome.PREEMPTED}
    assert len(driver.worker._run_queue._waiting) <= SCANNED_MAX + 3


def test_progress_of_unknown_attempt_is_ignored(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    assert driver.progress(started=[key], ended={key: Outcome.OK}) == []


def test_outcome_is_journaled_before_sending_and_dropped_when_acknowledged(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key)
    effects = driver.progress(ended={key: Outcome.OK})
    ended = msg.AttemptEnded(key, Outcome.OK, NOW, NOW)
    assert effects == [fx.WriteJournal(None, [], [ended], [], newest=key), fx.Send(1, msg.Finished((ended,)))]
    driver.worker.on_acknowledged(1, msg.Acknowledged(TERM, (key,)), NOW)
    assert driver.settle() == [fx.WriteJournal(None, [], [], [key], newest=key)]
    driver.worker.on_acknowledged(1, msg.Acknowledged(TERM, (key,)), NOW)
    assert driver.settle() == []
    assert driver.worker.unacknowledged_count == 0


def reported_finished(effects: list[fx.Effect]) -> list[msg.AttemptKey]:
    """Return the attempts that were reported to the leader as finished."""
    return [ended.key for message in select(msg.Finished, effects) for ended in message.attempts]  # type: ignore[attr-defined]


def test_results_are_batched_while_worker_has_long_run_queue(driver: WorkerDriver) -> None:
    keys = driver.keys(20)
    driver.run(*keys)
    first, second, third = keys[:3]
    assert reported_finished(driver.progress(ended={first: Outcome.OK})) == [first]
    effects = driver.progress(ended={second: Outcome.OK}, now=NOW + 0.001)
    assert reported_finished(effects) == []
    assert [ended.key for journal in select(fx.WriteJournal, effects) for ended in journal.ended] == [second]  # type: ignore[attr-defined]
    driver.progress(ended={third: Outcome.OK}, now=NOW + 0.002)
    assert driver.worker.next_deadline() == NOW + REPORT_S
    driver.worker.on_ticked(ev.Ticked(), NOW + REPORT_S)
    assert reported_finished(driver.settle(NOW + REPORT_S)) == [second, third]
    driver.worker.on_ticked(ev.Ticked(), NOW + 2 * REPORT_S)
    assert reported_finished(driver.settle(NOW + 2 * REPORT_S)) == []


def test_results_are_sent_immediately_when_run_queue_is_short(driver: WorkerDriver) -> None:
    keys = driver.keys(8)
    driver.run(*keys)  # Two run, six wait.
    assert reported_finished(driver.progress(ended={keys[0]: Outcome.OK})) == keys[:1]
    assert reported_finished(driver.progress(ended={keys[1]: Outcome.OK})) == keys[1:2]
    assert reported_finished(driver.progress(ended={keys[2]: Outcome.OK})) == keys[2:3]


def test_revoking_queued_attempt_flushes_batched_results_to_leader(driver: WorkerDriver) -> None:
    keys = driver.keys(20)
    driver.run(*keys)
    driver.progress(ended={keys[0]: Outcome.OK})
    assert reported_finished(driver.progress(ended={keys[1]: Outcome.OK})) == []
    driver.worker.on_recall(1, msg.Recall(TERM, (keys[19],)), NOW)
    assert reported_finished(driver.settle()) == [keys[1], keys[19]]


def test_batched_outcomes_are_sent_once_to_the_next_leader(driver: WorkerDriver) -> None:
    keys = driver.keys(20)
    driver.run(*keys)
    driver.progress(ended={keys[0]: Outcome.OK})
    assert reported_finished(driver.progress(ended={keys[1]: Outcome.OK})) == []
    driver.worker.on_peer_down(ev.PeerDown(1, "gone", False), NOW)
    assert reported_finished(driver.register(msg.Term(4, 2, 9), 2)) == [keys[0], keys[1]]
    driver.worker.on_ticked(ev.Ticked(), NOW + REPORT_S)
    assert reported_finished(driver.settle(NOW + REPORT_S)) == []


def reported_starts(effects: list[fx.Effect]) -> list[msg.AttemptKey]:
    return [started.key for message in select(msg.Started, effects) for started in message.attempts]  # type: ignore[attr-defined]


def test_busy_worker_journals_attempt_starts_immediately_but_reports_them_in_batches(driver: WorkerDriver) -> None:
    first, short, long, *_ = keys = driver.keys(20)
    driver.run(*keys)
    driver.progress(ended={first: Outcome.OK})
    assert driver.progress(started=[short, long], now=NOW + 0.01) == [fx.WriteJournal(None, [short, long], [], [])]
    driver.progress(ended={short: Outcome.OK}, now=NOW + 0.02)
    assert driver.worker.next_deadline() == NOW + REPORT_S
    driver.worker.on_ticked(ev.Ticked(), NOW + REPORT_S)
    effects = driver.settle(NOW + REPORT_S)
    assert (reported_finished(effects), reported_starts(effects)) == ([short], [long])


def test_busy_worker_reports_start_of_retry_immediately(driver: WorkerDriver) -> None:
    """Otherwise a task that crashes its machine within REPORT_S would take ten times `crash_limit` machines down."""
    first, second, *others = driver.keys(20)
    repeated = replace(second, number=2)
    driver.run(first, repeated, *others)
    driver.progress(started=[first])
    assert reported_starts(driver.progress(started=[repeated])) == [repeated]


def test_worker_without_backlog_reports_attempt_starts_immediately(driver: WorkerDriver) -> None:
    first, second, *_ = keys = driver.keys(4)
    driver.run(*keys)
    assert reported_starts(driver.progress(started=[first])) == [first]
    assert reported_starts(driver.progress(started=[second])) == [second]


def test_busy_worker_reports_result_upload_progress_immediately(driver: WorkerDriver) -> None:
    first, second, *_ = keys = driver.keys(20)
    driver.run(*keys)
    driver.progress(started=[first, second])
    for archive in ("", "a" * 64):
        started = msg.AttemptStarted(first, NOW, msg.AttemptProgress(0.0, phase="sending_results", archive=archive))
        driver.worker.on_progressed(ev.Progressed([started], []), NOW)
        assert msg.Started((started,)) in select(msg.Started, driver.settle())


def test_pending_start_report_is_dropped_if_attempt_finishes_while_disconnected(driver: WorkerDriver) -> None:
    first, second, *_ = keys = driver.keys(20)
    driver.run(*keys)
    driver.progress(started=[first])
    assert reported_starts(driver.progress(started=[second])) == []
    driver.worker.on_peer_down(ev.PeerDown(1, "gone", False), NOW)
    driver.progress(ended={second: Outcome.OK})
    effects = driver.register(msg.Term(4, 2, 9), 2)
    driver.worker.on_ticked(ev.Ticked(), NOW + REPORT_S)
    effects += driver.settle(NOW + REPORT_S)
    assert (reported_finished(effects), reported_starts(effects)) == ([second], [first])


def test_large_task_results_are_split_across_messages() -> None:
    driver = WorkerDriver(offer(8))
    keys = driver.keys(5)
    driver.run(*keys)
    report = encode(Report(stdout_tail=bytes(FINISHED_BYTES_MAX // 2 - 100)))
    effects = driver.progress(ended=dict.fromkeys(keys, Outcome.OK), report=report)
    messages: list[msg.Finished] = select(msg.Finished, effects)  # type: ignore[assignment]
    assert [len(message.attempts) for message in messages] == [2, 2, 1]


# -- Timeouts and cancellation -----------------------------------------------------------------------------------------


def test_task_timeout_counts_from_actual_start_not_from_when_start_is_reported(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key, type="http", timeout_s=7.5, grace_s=3.0)
    driver.worker.on_progressed(ev.Progressed([msg.AttemptStarted(key, NOW + 0.5)], []), NOW + 2.0)
    driver.worker.on_ticked(ev.Ticked(), NOW + 7.9)
    assert driver.worker.next_deadline() == NOW + 8.0
    driver.worker.on_ticked(ev.Ticked(), NOW + 8.0)
    assert select(fx.Terminate, driver.settle()) == [fx.Terminate(key, 3.0)]
    driver.worker.on_ticked(ev.Ticked(), NOW + 11.0)
    assert select(fx.Kill, driver.settle()) == [fx.Kill(key)]
    assert finished(driver.progress(ended={key: Outcome.SIGNAL}, now=NOW + 11.0)) == {key: Outcome.TIMEOUT}
    assert driver.worker._attempt_deadlines.next() is None


@pytest.mark.parametrize(
    ("type", "options", "times_out"),
    [
        ("resize", {}, True),
        ("http", {}, True),
        ("resize", {"timeout_s": 3600.0}, False),
        ("resize", {"disables_timeout": True}, False),
        ("endless", {}, False),
        ("endless", {"timeout_s": 1.0}, True),
        ("handler", {}, False),
        ("python", {}, False),
    ],
)
def test_only_http_and_service_tasks_have_a_default_timeout(
    type: str, options: dict[str, object], times_out: bool
) -> None:
    handlers = (msg.HandlerInfo("handler", b"{}"),)
    services = (
        msg.ServiceInfo("resize", ("resize",), timeout_s=SERVICE_TIMEOUT_S),
        msg.ServiceInfo("endless", ("endless",)),
    )
    driver = WorkerDriver(replace(offer(), types=("http", "python"), handlers=handlers, services=services))
    (key,) = driver.keys()
    driver.run(key, type=type, **options)
    driver.progress(started=[key])
    driver.worker.on_ticked(ev.Ticked(), NOW + SERVICE_TIMEOUT_S + 1)
    assert bool(select(fx.Terminate, driver.settle())) == times_out


def test_burst_of_advertised_capability_changes_is_coalesced(driver: WorkerDriver) -> None:
    offers = [replace(offer(), services=(msg.ServiceInfo(f"shop{number}", ("shop",)),)) for number in range(100)]
    for changed in offers:
        driver.worker.on_offer_changed(ev.OfferChanged(changed), NOW)
    assert select(msg.Offering, driver.settle()) == [msg.Offering(offers[0])]
    driver.worker.on_ticked(ev.Ticked(), NOW + 1)
    assert select(msg.Offering, driver.settle()) == [msg.Offering(offers[-1])]


def test_default_timeout_error_suggests_timeout_option(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key, type="http")
    driver.progress(started=[key])
    driver.worker.on_ticked(ev.Ticked(), NOW + SERVICE_TIMEOUT_S + 1)
    (message,) = select(msg.Finished, driver.progress(ended={key: Outcome.EXCEPTION}, now=NOW + SERVICE_TIMEOUT_S + 2))
    assert isinstance(message, msg.Finished)
    (ended,) = message.attempts
    error = decode_report(ended.report).error
    assert error is not None
    assert (ended.outcome, "set --timeout" in error.message) == (Outcome.TIMEOUT, True)


def test_success_racing_with_timeout_signal_counts_as_success(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key, type="http", timeout_s=10.0)
    driver.progress(started=[key])
    driver.worker.on_ticked(ev.Ticked(), NOW + 10.0)
    assert finished(driver.progress(ended={key: Outcome.OK}, now=NOW + 11.0)) == {key: Outcome.OK}


def test_duplicate_cancel_neither_signals_again_nor_extends_grace(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key, grace_s=5.0)
    driver.worker.on_cancel(1, msg.Cancel(TERM, (key,)), NOW)
    assert select(fx.Terminate, driver.settle()) == [fx.Terminate(key, 5.0)]
    driver.worker.on_cancel(1, msg.Cancel(TERM, (key,)), NOW + 4.0)
    assert driver.settle() == []
    assert driver.worker.next_deadline() == NOW + 5.0
    assert finished(driver.progress(ended={key: Outcome.SIGNAL})) == {key: Outcome.SIGNAL}


def test_cancel_of_waiting_or_unknown_attempt_reports_preempted(driver: WorkerDriver) -> None:
    *running, waiting, unknown = driver.keys(4)
    driver.run(*running)
    driver.run(waiting)
    driver.worker.on_cancel(1, msg.Cancel(TERM, (waiting, unknown)), NOW)
    assert finished(driver.settle()) == {waiting: Outcome.PREEMPTED, unknown: Outcome.PREEMPTED}
    assert launched(driver.progress(ended=dict.fromkeys(running, Outcome.OK))) == []


def test_cancel_of_finished_attempt_is_noop(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key)
    driver.progress(ended={key: Outcome.OK})
    driver.worker.on_cancel(1, msg.Cancel(TERM, (key,)), NOW)
    assert driver.settle() == []
    assert driver.worker.unacknowledged_count == 1


def test_prefetch_revocation_is_ignored_once_attempt_has_started(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key)
    driver.worker.on_recall(1, msg.Recall(TERM, (key,)), NOW)
    assert driver.settle() == []
    assert driver.worker.running_count == 1


# -- Start and stop ----------------------------------------------------------------------------------------------------


def test_after_a_crash_running_attempts_are_lost_and_outcomes_are_resent() -> None:
    driver = WorkerDriver(is_registered=False)
    ran, ended = driver.keys(2)
    outcome = msg.AttemptEnded(ended, Outcome.OK, 1.0, 2.0)
    driver.worker.on_journal_loaded(ev.JournalLoaded(TERM, [ran, ended], [outcome]), NOW)
    (journal,) = driver.settle()
    assert isinstance(journal, fx.WriteJournal)
    (lost,) = journal.ended
    assert (lost.key, lost.outcome) == (ran, Outcome.LOST)
    error = decode_report(lost.report).error
    assert error is not None
    assert error.type == "WorkerRestarted"
    assert finished(driver.register()) == {ran: Outcome.LOST, ended: Outcome.OK}


def held(key: msg.AttemptKey, started_utc: float = NOW, **options: object) -> ev.RunningAttempt:
    return ev.RunningAttempt(key, TaskSpec("command", **options), started_utc)  # type: ignore[arg-type]


def test_restarted_worker_adopts_attempts_still_running_under_supervisor() -> None:
    driver = WorkerDriver(offer(2, gpus=1), is_registered=False)
    runs, ended, dead, fresh, with_gpu = driver.keys(5)
    outcome = msg.AttemptEnded(ended, Outcome.OK, 1.0, 2.0)
    kept = [held(runs, resources={"gpus": to_milli_units(1)}), held(ended)]
    driver.worker.on_journal_loaded(ev.JournalLoaded(TERM, [runs, dead], [outcome], held=kept), NOW)
    driver.worker.on_leading(1, msg.Leading(TERM), NOW)
    driver.worker.on_registered(1, msg.Registered(TERM), NOW)
    effects = driver.settle()
    (register,) = select(msg.Register, effects)
    assert isinstance(register, msg.Register)
    assert register.held == (runs,)
    assert select(msg.Started, effects) == [msg.Started((msg.AttemptStarted(runs, NOW),))]
    assert finished(effects) == {ended: Outcome.OK, dead: Outcome.LOST}
    assert launched(driver.run(with_gpu, resources={"gpus": to_milli_units(1)})) == []
    assert launched(driver.run(fresh)) == [fresh]
    effects = driver.progress(ended={runs: Outcome.OK})
    assert finished(effects) == {runs: Outcome.OK}
    assert launched(effects) == [with_gpu]


def test_worker_leaves_command_timeout_enforcement_to_per_task_shim_process(driver: WorkerDriver) -> None:
    """The worker cannot tell whether the command is still running or is uploading its results."""
    (key,) = driver.keys()
    driver.run(key, timeout_s=1.0)
    driver.progress(started=[key])
    driver.worker.on_ticked(ev.Ticked(), NOW + 2.0)
    assert driver.settle() == []
    assert finished(driver.progress(ended={key: Outcome.TIMEOUT})) == {key: Outcome.TIMEOUT}


def test_command_preempted_at_its_timeout_is_reported_as_preempted(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key, timeout_s=1.0)
    driver.progress(started=[key])
    driver.worker.on_preempt(1, msg.Preempt(TERM, key), NOW + 2.0)
    assert finished(driver.progress(ended={key: Outcome.TIMEOUT})) == {key: Outcome.PREEMPTED}


def test_worker_restart_keeps_commands_running_and_requeues_other_tasks() -> None:
    driver = WorkerDriver(msg.Offer(2, {"cpus": to_milli_units(2)}, {}, ("command", "http")))
    command, call, waiting = driver.keys(3)
    driver.run(command)
    driver.run(call, type="http", grace_s=600.0)
    driver.run(waiting)
    driver.worker.on_stop_requested(ev.StopRequested(30.0, keeps_tasks=True), NOW)
    effects = driver.settle()
    assert select(fx.Terminate, effects) == []
    assert finished(effects) == {waiting: Outcome.PREEMPTED}
    (offering,) = select(msg.Offering, effects)
    assert isinstance(offering, msg.Offering)
    assert (offering.offer.slots, offering.offer.types) == (0, ("command", "http")), (
        "a restarting worker still advertises its task types, but no slots"
    )
    assert not driver.worker.has_stopped
    driver.worker.on_ticked(ev.Ticked(), NOW + 30.0)
    assert select(fx.Terminate, driver.settle()) == [fx.Terminate(call, INTERRUPT_GRACE_S)]
    driver.worker.on_ticked(ev.Ticked(), NOW + 30.0 + INTERRUPT_GRACE_S)
    assert select(fx.Kill, driver.settle()) == [fx.Kill(call)]
    assert finished(driver.progress(ended={call: Outcome.SIGNAL})) == {call: Outcome.PREEMPTED}
    assert driver.worker.has_stopped, "a restart must not wait for acknowledgments"


def test_worker_restart_does_not_wait_forever_for_stuck_http_call(driver: WorkerDriver) -> None:
    driver.run(*driver.keys(), type="http")
    driver.worker.on_stop_requested(ev.StopRequested(30.0, keeps_tasks=True), NOW)
    assert not driver.worker.has_stopped
    driver.worker.on_ticked(ev.Ticked(), NOW + 30.0 + RESTART_TIMEOUT_S)
    assert driver.worker.has_stopped


def test_stop_overrides_restart_in_progress(driver: WorkerDriver) -> None:
    command, call = driver.keys(2)
    driver.run(command)
    driver.run(call, type="http")
    driver.worker.on_stop_requested(ev.StopRequested(5.0, keeps_tasks=True), NOW)
    driver.settle()
    driver.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    assert fx.Terminate(command, 5.0) in driver.settle()
    driver.worker.on_stop_requested(ev.StopRequested(5.0, keeps_tasks=True), NOW)
    assert not driver.worker.has_stopped


def test_idle_worker_stops_immediately(driver: WorkerDriver) -> None:
    driver.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    stopping = replace(
        EMPTY_OFFER, handlers=driver.worker.offer.handlers, unavailable_reason="stopping", unavailable_code="stop"
    )
    assert driver.settle() == [fx.Send(1, msg.Offering(stopping))]
    assert driver.worker.has_stopped
    driver.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    assert driver.settle() == []


def test_stop_terminates_running_attempts_and_requeues_waiting_ones(driver: WorkerDriver) -> None:
    *running, waiting = driver.keys(3)
    driver.run(*running, waiting, grace_s=600.0)
    driver.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    effects = driver.settle()
    assert select(fx.Terminate, effects) == [fx.Terminate(key, 5.0) for key in running]
    assert finished(effects) == {waiting: Outcome.PREEMPTED}
    assert finished(driver.run(*driver.keys())) != {}, "late assignments must be rejected"
    driver.worker.on_ticked(ev.Ticked(), NOW + 5.0)
    assert select(fx.Kill, driver.settle()) == [fx.Kill(key) for key in running]
    ended = dict(zip(running, (Outcome.SIGNAL, Outcome.OK), strict=True))
    assert finished(driver.progress(ended=ended)) == {running[0]: Outcome.PREEMPTED, running[1]: Outcome.OK}
    assert not driver.worker.has_stopped
    unacknowledged = tuple(driver.worker._unacknowledged)
    driver.worker.on_acknowledged(1, msg.Acknowledged(TERM, unacknowledged), NOW)
    assert driver.worker.has_stopped


@pytest.mark.parametrize("keeps_tasks", [False, True], ids=["stop", "restart"])
@pytest.mark.parametrize("type", ["http", "python", "pay"])
def test_worker_shutdown_lets_http_and_python_calls_finish_within_grace_period(type: str, keeps_tasks: bool) -> None:
    driver = WorkerDriver(msg.Offer(3, {"cpus": to_milli_units(3)}, {}, (type,)))
    good, bad, endless, waiting = driver.keys(4)
    driver.run(good, bad, endless, waiting, type=type, grace_s=600.0)
    driver.worker.on_stop_requested(ev.StopRequested(30.0, keeps_tasks), NOW)
    effects = driver.settle()
    assert (select(fx.Terminate, effects), finished(effects)) == ([], {waiting: Outcome.PREEMPTED})
    ended = {good: Outcome.OK, bad: Outcome.EXCEPTION}
    assert finished(driver.progress(ended=ended, now=NOW + 29.0)) == ended
    driver.worker.on_ticked(ev.Ticked(), NOW + 29.0)
    assert select(fx.Terminate, driver.settle()) == []
    assert driver.worker.next_deadline() == NOW + 30.0
    driver.worker.on_ticked(ev.Ticked(), NOW + 30.0)
    assert select(fx.Terminate, driver.settle()) == [fx.Terminate(endless, INTERRUPT_GRACE_S)]
    driver.worker.on_ticked(ev.Ticked(), NOW + 30.0 + INTERRUPT_GRACE_S)
    assert select(fx.Kill, driver.settle()) == [fx.Kill(endless)]
    assert not driver.worker.has_stopped
    assert finished(driver.progress(ended={endless: Outcome.SIGNAL}, now=NOW + 33.0)) == {endless: Outcome.PREEMPTED}


@pytest.mark.parametrize("keeps_tasks", [False, True], ids=["stop", "restart"])
@pytest.mark.parametrize(("grace_s", "wait_s"), [(10.0, 600.0), (900.0, 900.0)])
def test_worker_shutdown_waits_longer_for_calls_than_for_executor_functions(
    keeps_tasks: bool, grace_s: float, wait_s: float
) -> None:
    types = ("python", "http", "pay")
    driver = WorkerDriver(msg.Offer(3, {"cpus": to_milli_units(3)}, {}, types))
    function, *calls = keys = driver.keys(3)
    for key, type in zip(keys, types, strict=True):
        driver.run(key, type=type)
    driver.worker.on_stop_requested(ev.StopRequested(grace_s, keeps_tasks, call_wait_s=600.0), NOW)
    interrupted_after_s = {}
    for seconds in range(int(wait_s) + 1):
        assert not driver.worker.has_stopped
        driver.worker.on_ticked(ev.Ticked(), NOW + seconds)
        interrupted_after_s |= {it.key: seconds for it in driver.settle(NOW + seconds) if isinstance(it, fx.Terminate)}
    assert interrupted_after_s == {function: grace_s, **dict.fromkeys(calls, wait_s)}


def test_worker_whose_last_call_ends_during_failover_waits_briefly_for_next_leader(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key, type="http")
    driver.worker.on_stop_requested(ev.StopRequested(10.0, call_wait_s=600.0), NOW)
    driver.worker.on_peer_down(ev.PeerDown(1, "stopping"), NOW)
    driver.worker.on_ticked(ev.Ticked(), NOW + 30.0)
    driver.progress(ended={key: Outcome.OK}, now=NOW + 30.0)
    assert not driver.worker.has_stopped
    driver.worker.on_ticked(ev.Ticked(), NOW + 30.0 + STOP_ACK_TIMEOUT_S)
    assert driver.worker.has_stopped


def test_machine_shutdown_aborts_uploads_but_waits_for_calls() -> None:
    driver = WorkerDriver(msg.Offer(2, {"cpus": to_milli_units(2)}, {}, ("command", "http")))
    command, call = driver.keys(2)
    driver.run(command)
    driver.run(call, type="http")
    driver.worker.on_stop_requested(ev.StopRequested(10.0, call_wait_s=600.0), NOW)
    driver.settle()
    driver.worker.on_stop_forced(ev.StopForced("the machine was shut down", spares_calls=True), NOW)
    driver.worker.on_ticked(ev.Ticked(), NOW + 599.0)
    effects = driver.settle()
    assert select(fx.Terminate, effects) == select(fx.Kill, effects) == []
    assert select(fx.AbortDelivery, effects) == [fx.AbortDelivery(command, "the machine was shut down")]


def test_forced_restart_does_not_wait_for_call_that_cannot_be_killed(driver: WorkerDriver) -> None:
    driver.run(*driver.keys(), type="http")
    driver.worker.on_stop_requested(ev.StopRequested(10.0, keeps_tasks=True, call_wait_s=600.0), NOW)
    driver.worker.on_stop_forced(ev.StopForced("a second signal"), NOW)
    driver.worker.on_ticked(ev.Ticked(), NOW + RESTART_TIMEOUT_S)
    assert driver.worker.has_stopped


def test_forced_worker_shutdown_skips_grace_period() -> None:
    driver = WorkerDriver(msg.Offer(2, {"cpus": to_milli_units(2)}, {}, ("command", "http")))
    command, call = driver.keys(2)
    driver.run(command)
    driver.run(call, type="http")
    driver.worker.on_stop_requested(ev.StopRequested(30.0), NOW)
    assert select(fx.Terminate, driver.settle()) == [fx.Terminate(command, 30.0)]
    driver.worker.on_stop_forced(ev.StopForced("the machine was shut down"), NOW)
    assert select(fx.Terminate, driver.settle()) == [fx.Terminate(call, INTERRUPT_GRACE_S)]
    driver.worker.on_ticked(ev.Ticked(), NOW + INTERRUPT_GRACE_S)
    effects = driver.settle()
    assert select(fx.Kill, effects) == [fx.Kill(call)]
    assert select(fx.AbortDelivery, effects) == [fx.AbortDelivery(command, "the machine was shut down")]


SENDING = msg.AttemptProgress(0.5, "sends 1 file (2GiB)", phase="sending_results")


def test_worker_shutdown_waits_for_result_upload_and_leader_acknowledgment(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key)
    driver.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    driver.worker.on_progressed(ev.Progressed([msg.AttemptStarted(key, NOW, SENDING)], []), NOW)
    driver.worker.on_ticked(ev.Ticked(), NOW + 1000.0)
    assert select(fx.AbortDelivery, driver.settle(NOW + 1000.0)) == []
    assert driver.worker.awaited_deliveries() == {key: SENDING}
    assert finished(driver.progress(ended={key: Outcome.OK}, now=NOW + 1000.0)) == {key: Outcome.OK}
    assert not driver.worker.has_stopped
    driver.worker.on_acknowledged(1, msg.Acknowledged(TERM, (key,)), NOW + 1000.0)
    assert driver.worker.has_stopped


def test_only_second_cancel_aborts_result_upload_in_progress(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key)

    def cancel(*, is_repeated: bool) -> list[object]:
        driver.worker.on_cancel(1, msg.Cancel(TERM, (key,), is_repeated), NOW)
        return select(fx.AbortDelivery, driver.settle())

    assert cancel(is_repeated=False) == cancel(is_repeated=True) == []
    driver.worker.on_progressed(ev.Progressed([msg.AttemptStarted(key, NOW, SENDING)], []), NOW)
    assert cancel(is_repeated=False) == [], "a new leader sends the first cancel again"
    assert cancel(is_repeated=True) == [fx.AbortDelivery(key, "the task was cancelled a second time")]


def test_worker_shutdown_waits_limited_time_for_leader_to_acknowledge_results(driver: WorkerDriver) -> None:
    (key,) = driver.keys()
    driver.run(key)
    driver.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    driver.progress(ended={key: Outcome.OK})
    assert not driver.worker.has_stopped
    deadline = NOW + 5.0 + STOP_ACK_TIMEOUT_S
    driver.worker.on_ticked(ev.Ticked(), deadline)
    assert driver.worker.has_stopped
    leaderless = WorkerDriver()
    leaderless.run(key)
    leaderless.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    leaderless.worker.on_peer_down(ev.PeerDown(1, "cut"), NOW)
    assert not leaderless.worker.has_stopped
    leaderless.progress(ended={key: Outcome.OK})
    assert leaderless.worker.has_stopped, "without a leader, the journaled outcome is enough"


def test_worker_counts_running_waiting_and_unacknowledged_attempts(driver: WorkerDriver) -> None:
    driver.run(*driver.keys(5))
    assert (driver.worker.running_count, driver.worker.waiting_count, driver.worker.unacknowledged_count) == (2, 3, 0)


def test_wall_clock_change_does_not_trigger_early_timeout() -> None:
    driver = WorkerDriver()
    (key,) = driver.keys()
    driver.run(key, type="http", timeout_s=600.0)
    driver.worker.utc = lambda now: now + 3600
    driver.progress(started=[key], now=NOW)
    driver.worker.on_ticked(ev.Ticked(), NOW + 599)
    assert not select(fx.Terminate, driver.settle(NOW + 599))
    driver.worker.on_ticked(ev.Ticked(), NOW + 601)
    assert fx.Terminate(key, 5.0) in driver.settle(NOW + 601)


def test_worker_restarted_while_paused_with_running_attempts_regains_slots_on_resume() -> None:
    driver = WorkerDriver(replace(offer(2), slots=0, unavailable_reason="paused"), is_registered=False)
    held, new = driver.keys(2)
    driver.worker.on_journal_loaded(
        ev.JournalLoaded(TERM, [], [], held=[ev.RunningAttempt(held, TaskSpec("command"), NOW)]), NOW
    )
    driver.register()
    driver.worker.on_offer_changed(ev.OfferChanged(offer(2)), NOW)
    assert launched(driver.run(new)) == [new]


@pytest.mark.parametrize(("after_s", "kills"), [(1.0, False), (10.0, True)])
def test_repeated_cancel_skips_grace_period_unless_sent_too_soon(
    driver: WorkerDriver, after_s: float, kills: bool
) -> None:
    (key,) = driver.keys()
    driver.run(key, grace_s=3600.0)
    driver.worker.on_cancel(1, msg.Cancel(TERM, (key,)), NOW)
    driver.worker.on_cancel(1, msg.Cancel(TERM, (key,), is_repeated=True), NOW + after_s)
    driver.worker.on_ticked(ev.Ticked(), NOW + 60.0)
    effects = driver.settle()
    assert (select(fx.Kill, effects), select(fx.AbortDelivery, effects)) == ([fx.Kill(key)] if kills else [], [])
