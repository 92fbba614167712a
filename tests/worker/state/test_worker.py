"""The worker state machine in isolation, observed through its effects."""

from __future__ import annotations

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
from tests.support.core_world import info, offer

TERM = msg.Term(3, 1, 9)
NOW = 100.0


class Bench:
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
        return self.worker.end_turn(now)

    def keys(self, count: int = 1) -> list[msg.AttemptKey]:
        made = []
        for _ in range(count):
            self._ids += 1
            made.append(msg.AttemptKey(self._ids.to_bytes(16, "big"), 1, TERM, 1))
        return made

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
def bench() -> Bench:
    return Bench()


def of(kind: type, effects: list[fx.Effect]) -> list[object]:
    """Return the effects of type `kind` or, if it is a message type, the sent messages of that type."""
    if issubclass(kind, msg.Message):
        return [it.message for it in effects if isinstance(it, fx.Send) and type(it.message) is kind]
    return [it for it in effects if type(it) is kind]


def begun(effects: list[fx.Effect]) -> list[msg.AttemptKey]:
    return [begin.key for start in of(fx.Start, effects) for begin in start.attempts]  # type: ignore[attr-defined]


def finished(effects: list[fx.Effect]) -> dict[msg.AttemptKey, int]:
    messages: list[msg.Finished] = of(msg.Finished, effects)  # type: ignore[assignment]
    return {ended.key: ended.outcome for message in messages for ended in message.attempts}


# -- The leader --------------------------------------------------------------------------------------------------------


def test_a_leader_is_obeyed_when_its_term_is_written_down(bench: Bench) -> None:
    bench = Bench(is_registered=False)
    bench.worker.on_leading(1, msg.Leading(TERM), NOW)
    assert bench.settle() == [
        fx.WriteJournal(TERM, [], [], []),
        fx.Follow(1, TERM),
        fx.Send(1, msg.Register(offer(2), (), (), TERM)),
    ]


def test_each_new_leader_gets_the_newest_attempt_of_the_worker(bench: Bench) -> None:
    first, last = bench.keys(2)
    bench.run(first, last)
    bench.progress(ended={first: Outcome.OK, last: Outcome.OK})
    bench.worker.on_acknowledged(1, msg.Acknowledged(TERM, (first, last)), NOW)
    next_term = msg.Term(TERM.epoch + 1, 2, 1)
    bench.worker.on_leading(2, msg.Leading(next_term), NOW)
    assert fx.Send(2, msg.Register(offer(2), (), (), next_term, newest=last)) in bench.settle()


def test_only_the_leader_itself_can_start_or_end_its_leadership() -> None:
    bench = Bench(is_registered=False)
    bench.worker.on_leading(2, msg.Leading(TERM), NOW)
    assert bench.settle() == []
    bench.register()
    bench.worker.on_leading(1, msg.Leading(None), NOW)
    assert bench.settle() == [fx.Follow(None, None)]


def test_a_leader_with_a_lesser_term_is_sent_the_greater_term(bench: Bench) -> None:
    bench.worker.on_leading(1, msg.Leading(msg.Term(2, 1, 9)), NOW)
    effects = bench.settle()
    assert of(msg.Register, effects) == [msg.Register(EMPTY_OFFER, (), (), TERM)]
    assert bench.worker.term == TERM


@pytest.mark.parametrize("sender", [1, 2])
@pytest.mark.parametrize("term", [TERM, msg.Term(2, 1, 9), msg.Term(4, 1, 9)])
def test_only_the_leader_of_the_current_term_is_obeyed(bench: Bench, sender: int, term: msg.Term) -> None:
    (key,) = bench.keys()
    bench.worker.on_run(sender, msg.Run(term, (msg.Assignment(key, encode(TaskSpec("command"))),)), NOW)
    is_obeyed = (sender, term) == (1, TERM)
    assert begun(bench.settle()) == ([key] if is_obeyed else [])
    bench.worker.on_cancel(sender, msg.Cancel(term, (key,)), NOW)
    assert of(fx.Terminate, bench.settle()) == ([fx.Terminate(key)] if is_obeyed else [])
    bench.worker.on_recall(sender, msg.Recall(term, (key,)), NOW)
    assert bench.settle() == []


def test_a_registration_lists_all_attempts_and_pending_outcomes(bench: Bench) -> None:
    running, waiting, owed = bench.keys(3)
    bench.run(owed)
    bench.progress(ended={owed: Outcome.OK})
    bench.run(running, *bench.keys(1))
    bench.run(waiting)
    bench.worker.on_peer_down(ev.PeerDown(1, "cut"), NOW)
    bench.settle()
    bench.worker.on_leading(1, msg.Leading(TERM), NOW)
    (register,) = of(msg.Register, bench.settle())
    assert isinstance(register, msg.Register)
    assert {running, waiting} < set(register.held)
    assert register.unacknowledged == (owed,)
    bench.worker.on_registered(1, msg.Registered(TERM), NOW)
    assert finished(bench.settle()) == {owed: Outcome.OK}


def test_attempts_from_two_leaders_fit_into_messages() -> None:
    """No message exceeds the leader's limit, and attempts that the worker cannot list never run on it."""
    most = msg.ATTEMPTS_MAX
    bench = Bench(offer(most))
    owed, given = bench.keys(most), bench.keys(most + 3)
    bench.run(*owed)
    bench.progress(ended=dict.fromkeys(owed, Outcome.OK))
    bench.run(*given)
    bench.progress(ended={given[0]: Outcome.OK})
    bench.worker.on_ticked(ev.Ticked(), NOW + INVENTORY_S)
    assert of(msg.Inventory, bench.settle(NOW + INVENTORY_S)) == [], (
        "the leader would consider the unlisted attempts lost"
    )
    effects = bench.register(msg.Term(4, 2, 9), 2)
    (register,) = of(msg.Register, effects)
    running = given[1 : most + 1]
    assert register.held == tuple(running)  # type: ignore[attr-defined]
    assert [len(it.attempts) for it in of(msg.Finished, effects)] == [most, 1]  # type: ignore[attr-defined]
    assert begun(bench.progress(ended=dict.fromkeys(running, Outcome.OK))) == []


def test_starts_while_disconnected_are_reported_after_registration(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key)
    bench.worker.on_peer_down(ev.PeerDown(1, "cut"), NOW)
    assert of(fx.WriteJournal, bench.progress(started=[key])) == [fx.WriteJournal(None, [key], [], [])]
    effects = bench.register()
    assert of(msg.Started, effects) == [msg.Started((msg.AttemptStarted(key, NOW),))]


def test_an_outcome_is_sent_once_though_it_comes_as_the_leader_comes_back(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key)
    bench.worker.on_peer_down(ev.PeerDown(1, "cut"), NOW)
    bench.worker.on_leading(1, msg.Leading(TERM), NOW)
    bench.worker.on_registered(1, msg.Registered(TERM), NOW)
    effects = bench.progress(ended={key: Outcome.OK})
    assert len(of(msg.Finished, effects)) == 1


def test_a_registration_in_another_term_is_passed_over() -> None:
    bench = Bench(is_registered=False)
    bench.worker.on_leading(1, msg.Leading(TERM), NOW)
    bench.settle()
    bench.worker.on_registered(1, msg.Registered(msg.Term(2, 1, 1)), NOW)
    bench.worker.on_registered(2, msg.Registered(TERM), NOW)
    assert bench.worker.next_deadline() is None


def test_the_inventory_names_everything_and_comes_while_registered(bench: Bench) -> None:
    running, waiting, owed = bench.keys(3)
    bench.run(owed)
    bench.progress(ended={owed: Outcome.OK})
    bench.run(running, waiting, *bench.keys(1))
    due = NOW + INVENTORY_S
    bench.worker.on_ticked(ev.Ticked(), due - 1)
    assert bench.worker.next_deadline() == due
    bench.worker.on_ticked(ev.Ticked(), due)
    (inventory,) = of(msg.Inventory, bench.settle(due))
    assert isinstance(inventory, msg.Inventory)
    assert inventory.runs_seen == 2
    assert {running, waiting, owed} < set(inventory.keys)
    bench.worker.on_leading(1, msg.Leading(msg.Term(TERM.epoch + 1, 1, 1)), due)
    bench.worker.on_ticked(ev.Ticked(), due + INVENTORY_S)
    assert not of(msg.Inventory, bench.settle()), "Run messages are not counted until the worker registers again"


# -- Attempts ----------------------------------------------------------------------------------------------------------


def test_attempts_start_in_the_order_in_which_the_leader_sent_them(bench: Bench) -> None:
    """Only the leader knows the fair order; the worker must not reorder by priority."""
    bench = Bench(offer(1))
    blocking, first, second = bench.keys(3)
    bench.run(blocking)
    bench.run(first, priority=1)
    bench.run(second, priority=2)
    assert begun(bench.progress(ended={blocking: Outcome.OK})) == [first]
    assert begun(bench.progress(ended={first: Outcome.OK})) == [second]


def test_an_attempt_sent_again_is_passed_over(bench: Bench) -> None:
    running, ended = bench.keys(2)
    bench.run(running, ended)
    bench.progress(ended={ended: Outcome.OK})
    assert begun(bench.run(running, ended)) == []


def test_smaller_attempts_pass_an_attempt_that_does_not_fit() -> None:
    bench = Bench(offer(4, gpus=1))
    first, second, small = bench.keys(3)
    bench.run(first, resources={"gpus": 1000})
    assert begun(bench.run(second, resources={"gpus": 1000}, priority=9)) == []
    assert begun(bench.run(small)) == [small]
    assert begun(bench.progress(ended={first: Outcome.OK})) == [second]


def test_the_search_for_a_fitting_attempt_is_bounded() -> None:
    bench = Bench(offer(4, gpus=1))
    first, *others = bench.keys(1 + SCANNED_MAX)
    bench.run(first, resources={"gpus": 1000})
    bench.run(*others, resources={"gpus": 1000}, priority=1)
    (small,) = bench.keys()
    assert begun(bench.run(small)) == []
    assert begun(bench.progress(ended={first: Outcome.OK})) == [others[0], small]


def test_an_attempt_that_can_never_run_is_given_back(bench: Bench) -> None:
    wrong_type, too_large = bench.keys(2)
    assert finished(bench.run(wrong_type, type="nowhere")) == {wrong_type: Outcome.PREEMPTED}
    assert finished(bench.run(too_large, resources={"gpus": 1})) == {too_large: Outcome.PREEMPTED}


def test_recalled_attempts_do_not_pile_up_in_the_run_queue(bench: Bench) -> None:
    blocking = bench.keys(2)
    bench.run(*blocking)
    for _ in range(1000):
        (key,) = bench.keys()
        bench.run(key)
        bench.worker.on_recall(1, msg.Recall(TERM, (key,)), NOW)
        assert finished(bench.settle()) == {key: Outcome.PREEMPTED}
    assert len(bench.worker._run_queue._waiting) <= SCANNED_MAX + 3


def test_progress_of_an_unknown_attempt_is_passed_over(bench: Bench) -> None:
    (key,) = bench.keys()
    assert bench.progress(started=[key], ended={key: Outcome.OK}) == []


def test_an_outcome_is_written_down_before_it_is_sent_and_forgotten_when_acknowledged(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key)
    effects = bench.progress(ended={key: Outcome.OK})
    ended = msg.AttemptEnded(key, Outcome.OK, NOW, NOW)
    assert effects == [fx.WriteJournal(None, [], [ended], [], newest=key), fx.Send(1, msg.Finished((ended,)))]
    bench.worker.on_acknowledged(1, msg.Acknowledged(TERM, (key,)), NOW)
    assert bench.settle() == [fx.WriteJournal(None, [], [], [key], newest=key)]
    bench.worker.on_acknowledged(1, msg.Acknowledged(TERM, (key,)), NOW)
    assert bench.settle() == []
    assert bench.worker.unacknowledged_count == 0


def told(effects: list[fx.Effect]) -> list[msg.AttemptKey]:
    """Return the attempts that were reported to the leader as finished."""
    return [ended.key for message in of(msg.Finished, effects) for ended in message.attempts]  # type: ignore[attr-defined]


def test_outcomes_are_batched_while_enough_attempts_wait(bench: Bench) -> None:
    keys = bench.keys(20)
    bench.run(*keys)
    first, second, third = keys[:3]
    assert told(bench.progress(ended={first: Outcome.OK})) == [first]
    effects = bench.progress(ended={second: Outcome.OK}, now=NOW + 0.001)
    assert told(effects) == []
    assert [ended.key for journal in of(fx.WriteJournal, effects) for ended in journal.ended] == [second]  # type: ignore[attr-defined]
    bench.progress(ended={third: Outcome.OK}, now=NOW + 0.002)
    assert bench.worker.next_deadline() == NOW + REPORT_S
    bench.worker.on_ticked(ev.Ticked(), NOW + REPORT_S)
    assert told(bench.settle(NOW + REPORT_S)) == [second, third]
    bench.worker.on_ticked(ev.Ticked(), NOW + 2 * REPORT_S)
    assert told(bench.settle(NOW + 2 * REPORT_S)) == []


def test_outcomes_are_sent_at_once_when_few_attempts_wait(bench: Bench) -> None:
    keys = bench.keys(8)
    bench.run(*keys)  # Two run, six wait.
    assert told(bench.progress(ended={keys[0]: Outcome.OK})) == keys[:1]
    assert told(bench.progress(ended={keys[1]: Outcome.OK})) == keys[1:2]
    assert told(bench.progress(ended={keys[2]: Outcome.OK})) == keys[2:3]


def test_an_urgent_outcome_is_sent_at_once_with_the_whole_batch(bench: Bench) -> None:
    keys = bench.keys(20)
    bench.run(*keys)
    bench.progress(ended={keys[0]: Outcome.OK})
    assert told(bench.progress(ended={keys[1]: Outcome.OK})) == []
    bench.worker.on_recall(1, msg.Recall(TERM, (keys[19],)), NOW)
    assert told(bench.settle()) == [keys[1], keys[19]]


def test_batched_outcomes_are_sent_once_to_the_next_leader(bench: Bench) -> None:
    keys = bench.keys(20)
    bench.run(*keys)
    bench.progress(ended={keys[0]: Outcome.OK})
    assert told(bench.progress(ended={keys[1]: Outcome.OK})) == []
    bench.worker.on_peer_down(ev.PeerDown(1, "gone", False), NOW)
    assert told(bench.register(msg.Term(4, 2, 9), 2)) == [keys[0], keys[1]]
    bench.worker.on_ticked(ev.Ticked(), NOW + REPORT_S)
    assert told(bench.settle(NOW + REPORT_S)) == []


def reported_starts(effects: list[fx.Effect]) -> list[msg.AttemptKey]:
    return [started.key for message in of(msg.Started, effects) for started in message.attempts]  # type: ignore[attr-defined]


def test_a_busy_worker_journals_starts_at_once_and_reports_only_those_that_still_run(bench: Bench) -> None:
    first, short, long, *_ = keys = bench.keys(20)
    bench.run(*keys)
    bench.progress(ended={first: Outcome.OK})
    assert bench.progress(started=[short, long], now=NOW + 0.01) == [fx.WriteJournal(None, [short, long], [], [])]
    bench.progress(ended={short: Outcome.OK}, now=NOW + 0.02)
    assert bench.worker.next_deadline() == NOW + REPORT_S
    bench.worker.on_ticked(ev.Ticked(), NOW + REPORT_S)
    effects = bench.settle(NOW + REPORT_S)
    assert (told(effects), reported_starts(effects)) == ([short], [long])


def test_a_busy_worker_reports_the_start_of_a_later_attempt_at_once(bench: Bench) -> None:
    """Otherwise a task that crashes its machine within REPORT_S would take ten times `crash_limit` machines down."""
    first, second, *others = bench.keys(20)
    repeated = replace(second, number=2)
    bench.run(first, repeated, *others)
    bench.progress(started=[first])
    assert reported_starts(bench.progress(started=[repeated])) == [repeated]


def test_a_worker_without_a_backlog_reports_starts_at_once(bench: Bench) -> None:
    first, second, *_ = keys = bench.keys(4)
    bench.run(*keys)
    assert reported_starts(bench.progress(started=[first])) == [first]
    assert reported_starts(bench.progress(started=[second])) == [second]


def test_a_busy_worker_reports_a_delivery_and_its_archive_at_once(bench: Bench) -> None:
    first, second, *_ = keys = bench.keys(20)
    bench.run(*keys)
    bench.progress(started=[first, second])
    for archive in ("", "a" * 64):
        started = msg.AttemptStarted(first, NOW, msg.AttemptProgress(0.0, phase="sending_results", archive=archive))
        bench.worker.on_progressed(ev.Progressed([started], []), NOW)
        assert msg.Started((started,)) in of(msg.Started, bench.settle())


def test_a_batched_start_that_ends_without_a_leader_reaches_the_next_one_as_an_outcome(bench: Bench) -> None:
    first, second, *_ = keys = bench.keys(20)
    bench.run(*keys)
    bench.progress(started=[first])
    assert reported_starts(bench.progress(started=[second])) == []
    bench.worker.on_peer_down(ev.PeerDown(1, "gone", False), NOW)
    bench.progress(ended={second: Outcome.OK})
    effects = bench.register(msg.Term(4, 2, 9), 2)
    bench.worker.on_ticked(ev.Ticked(), NOW + REPORT_S)
    effects += bench.settle(NOW + REPORT_S)
    assert (told(effects), reported_starts(effects)) == ([second], [first])


def test_large_reports_go_in_several_messages() -> None:
    bench = Bench(offer(8))
    keys = bench.keys(5)
    bench.run(*keys)
    report = encode(Report(stdout_tail=bytes(FINISHED_BYTES_MAX // 2 - 100)))
    effects = bench.progress(ended=dict.fromkeys(keys, Outcome.OK), report=report)
    messages: list[msg.Finished] = of(msg.Finished, effects)  # type: ignore[assignment]
    assert [len(message.attempts) for message in messages] == [2, 2, 1]


# -- Timeouts and cancellation -----------------------------------------------------------------------------------------


def test_a_time_limit_counts_from_the_start_and_not_from_its_report(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key, type="http", timeout_s=7.5, grace_s=3.0)
    bench.worker.on_progressed(ev.Progressed([msg.AttemptStarted(key, NOW + 0.5)], []), NOW + 2.0)
    bench.worker.on_ticked(ev.Ticked(), NOW + 7.9)
    assert bench.worker.next_deadline() == NOW + 8.0
    bench.worker.on_ticked(ev.Ticked(), NOW + 8.0)
    assert of(fx.Terminate, bench.settle()) == [fx.Terminate(key)]
    bench.worker.on_ticked(ev.Ticked(), NOW + 11.0)
    assert of(fx.Kill, bench.settle()) == [fx.Kill(key)]
    assert finished(bench.progress(ended={key: Outcome.SIGNAL}, now=NOW + 11.0)) == {key: Outcome.TIMEOUT}
    assert bench.worker._attempt_deadlines.next() is None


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
def test_only_service_calls_have_a_default_timeout(type: str, options: dict[str, object], times_out: bool) -> None:
    handlers = (msg.HandlerInfo("handler", b"{}"),)
    services = (
        msg.ServiceInfo("resize", ("resize",), timeout_s=SERVICE_TIMEOUT_S),
        msg.ServiceInfo("endless", ("endless",)),
    )
    bench = Bench(replace(offer(), types=("http", "python"), handlers=handlers, services=services))
    (key,) = bench.keys()
    bench.run(key, type=type, **options)
    bench.progress(started=[key])
    bench.worker.on_ticked(ev.Ticked(), NOW + SERVICE_TIMEOUT_S + 1)
    assert bool(of(fx.Terminate, bench.settle())) == times_out


def test_a_burst_of_changed_services_is_coalesced_into_the_last_offer(bench: Bench) -> None:
    offers = [replace(offer(), services=(msg.ServiceInfo(f"shop{number}", ("shop",)),)) for number in range(100)]
    for changed in offers:
        bench.worker.on_offer_changed(ev.OfferChanged(changed), NOW)
    assert of(msg.Offering, bench.settle()) == [msg.Offering(offers[0])]
    bench.worker.on_ticked(ev.Ticked(), NOW + 1)
    assert of(msg.Offering, bench.settle()) == [msg.Offering(offers[-1])]


def test_the_error_of_a_default_timeout_says_how_to_change_it(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key, type="http")
    bench.progress(started=[key])
    bench.worker.on_ticked(ev.Ticked(), NOW + SERVICE_TIMEOUT_S + 1)
    (message,) = of(msg.Finished, bench.progress(ended={key: Outcome.EXCEPTION}, now=NOW + SERVICE_TIMEOUT_S + 2))
    assert isinstance(message, msg.Finished)
    (ended,) = message.attempts
    error = decode_report(ended.report).error
    assert error is not None
    assert (ended.outcome, "set --timeout" in error.message) == (Outcome.TIMEOUT, True)


def test_a_task_that_had_succeeded_before_the_signal_reached_it_has_succeeded(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key, type="http", timeout_s=10.0)
    bench.progress(started=[key])
    bench.worker.on_ticked(ev.Ticked(), NOW + 10.0)
    assert finished(bench.progress(ended={key: Outcome.OK}, now=NOW + 11.0)) == {key: Outcome.OK}


def test_a_second_cancel_sends_no_second_signal_and_gives_no_more_time(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key, grace_s=5.0)
    bench.worker.on_cancel(1, msg.Cancel(TERM, (key,)), NOW)
    assert of(fx.Terminate, bench.settle()) == [fx.Terminate(key)]
    bench.worker.on_cancel(1, msg.Cancel(TERM, (key,)), NOW + 4.0)
    assert bench.settle() == []
    assert bench.worker.next_deadline() == NOW + 5.0
    assert finished(bench.progress(ended={key: Outcome.SIGNAL})) == {key: Outcome.SIGNAL}


def test_a_cancel_ends_a_waiting_or_unknown_attempt(bench: Bench) -> None:
    *running, waiting, never = bench.keys(4)
    bench.run(*running)
    bench.run(waiting)
    bench.worker.on_cancel(1, msg.Cancel(TERM, (waiting, never)), NOW)
    assert finished(bench.settle()) == {waiting: Outcome.PREEMPTED, never: Outcome.PREEMPTED}
    assert begun(bench.progress(ended=dict.fromkeys(running, Outcome.OK))) == []


def test_a_cancel_of_an_ended_attempt_is_answered_by_the_outcome(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key)
    bench.progress(ended={key: Outcome.OK})
    bench.worker.on_cancel(1, msg.Cancel(TERM, (key,)), NOW)
    assert bench.settle() == []
    assert bench.worker.unacknowledged_count == 1


def test_a_recall_of_a_started_attempt_is_ignored(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key)
    bench.worker.on_recall(1, msg.Recall(TERM, (key,)), NOW)
    assert bench.settle() == []
    assert bench.worker.running_count == 1


# -- Start and stop ----------------------------------------------------------------------------------------------------


def test_after_a_crash_running_attempts_are_lost_and_outcomes_are_resent() -> None:
    bench = Bench(is_registered=False)
    ran, ended = bench.keys(2)
    outcome = msg.AttemptEnded(ended, Outcome.OK, 1.0, 2.0)
    bench.worker.on_journal_loaded(ev.JournalLoaded(TERM, [ran, ended], [outcome]), NOW)
    (journal,) = bench.settle()
    assert isinstance(journal, fx.WriteJournal)
    (lost,) = journal.ended
    assert (lost.key, lost.outcome) == (ran, Outcome.LOST)
    error = decode_report(lost.report).error
    assert error is not None
    assert error.type == "WorkerRestarted"
    assert finished(bench.register()) == {ran: Outcome.LOST, ended: Outcome.OK}


def held(key: msg.AttemptKey, started_utc: float = NOW, **options: object) -> ev.RunningAttempt:
    return ev.RunningAttempt(key, TaskSpec("command", **options), started_utc)  # type: ignore[arg-type]


def test_attempts_that_the_supervisor_kept_continue() -> None:
    bench = Bench(offer(2, gpus=1), is_registered=False)
    runs, ended, dead, fresh, with_gpu = bench.keys(5)
    outcome = msg.AttemptEnded(ended, Outcome.OK, 1.0, 2.0)
    kept = [held(runs, resources={"gpus": to_milli_units(1)}), held(ended)]
    bench.worker.on_journal_loaded(ev.JournalLoaded(TERM, [runs, dead], [outcome], held=kept), NOW)
    bench.worker.on_leading(1, msg.Leading(TERM), NOW)
    bench.worker.on_registered(1, msg.Registered(TERM), NOW)
    effects = bench.settle()
    (register,) = of(msg.Register, effects)
    assert isinstance(register, msg.Register)
    assert register.held == (runs,)
    assert of(msg.Started, effects) == [msg.Started((msg.AttemptStarted(runs, NOW),))]
    assert finished(effects) == {ended: Outcome.OK, dead: Outcome.LOST}
    assert begun(bench.run(with_gpu, resources={"gpus": to_milli_units(1)})) == []
    assert begun(bench.run(fresh)) == [fresh]
    effects = bench.progress(ended={runs: Outcome.OK})
    assert finished(effects) == {runs: Outcome.OK}
    assert begun(effects) == [with_gpu]


def test_the_time_limit_of_a_command_is_left_to_its_shim(bench: Bench) -> None:
    """The worker cannot tell whether the command is still running or is uploading its results."""
    (key,) = bench.keys()
    bench.run(key, timeout_s=1.0)
    bench.progress(started=[key])
    bench.worker.on_ticked(ev.Ticked(), NOW + 2.0)
    assert bench.settle() == []
    assert finished(bench.progress(ended={key: Outcome.TIMEOUT})) == {key: Outcome.TIMEOUT}


def test_a_command_that_is_requeued_at_its_time_limit_runs_again(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key, timeout_s=1.0)
    bench.progress(started=[key])
    bench.worker.on_preempt(1, msg.Preempt(TERM, key), NOW + 2.0)
    assert finished(bench.progress(ended={key: Outcome.TIMEOUT})) == {key: Outcome.PREEMPTED}


def test_at_a_restart_commands_run_on_and_all_else_goes_back() -> None:
    bench = Bench(msg.Offer(2, {"cpus": to_milli_units(2)}, {}, ("command", "http")))
    command, call, waiting = bench.keys(3)
    bench.run(command)
    bench.run(call, type="http", grace_s=600.0)
    bench.run(waiting)
    bench.worker.on_stop_requested(ev.StopRequested(30.0, keeps_tasks=True), NOW)
    effects = bench.settle()
    assert of(fx.Terminate, effects) == []
    assert finished(effects) == {waiting: Outcome.PREEMPTED}
    (offering,) = of(msg.Offering, effects)
    assert isinstance(offering, msg.Offering)
    assert (offering.offer.slots, offering.offer.types) == (0, ("command", "http")), (
        "a restarting worker keeps its types but offers no slots"
    )
    assert not bench.worker.has_stopped
    bench.worker.on_ticked(ev.Ticked(), NOW + 30.0)
    assert of(fx.Terminate, bench.settle()) == [fx.Terminate(call)]
    bench.worker.on_ticked(ev.Ticked(), NOW + 30.0 + INTERRUPT_GRACE_S)
    assert of(fx.Kill, bench.settle()) == [fx.Kill(call)]
    assert finished(bench.progress(ended={call: Outcome.SIGNAL})) == {call: Outcome.PREEMPTED}
    assert bench.worker.has_stopped, "a restart must not wait for acknowledgments"


def test_a_restart_does_not_wait_for_a_call_that_does_not_end(bench: Bench) -> None:
    bench.run(*bench.keys(), type="http")
    bench.worker.on_stop_requested(ev.StopRequested(30.0, keeps_tasks=True), NOW)
    assert not bench.worker.has_stopped
    bench.worker.on_ticked(ev.Ticked(), NOW + 30.0 + RESTART_TIMEOUT_S)
    assert bench.worker.has_stopped


def test_a_stop_during_a_restart_is_a_stop(bench: Bench) -> None:
    command, call = bench.keys(2)
    bench.run(command)
    bench.run(call, type="http")
    bench.worker.on_stop_requested(ev.StopRequested(5.0, keeps_tasks=True), NOW)
    bench.settle()
    bench.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    assert fx.Terminate(command) in bench.settle()
    bench.worker.on_stop_requested(ev.StopRequested(5.0, keeps_tasks=True), NOW)
    assert not bench.worker.has_stopped


def test_an_idle_worker_stops_at_once(bench: Bench) -> None:
    bench.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    assert bench.settle() == [fx.Send(1, msg.Offering(EMPTY_OFFER))]
    assert bench.worker.has_stopped
    bench.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    assert bench.settle() == []


def test_a_stop_ends_running_attempts_and_gives_back_waiting_ones(bench: Bench) -> None:
    *running, waiting = bench.keys(3)
    bench.run(*running, waiting, grace_s=600.0)
    bench.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    effects = bench.settle()
    assert of(fx.Terminate, effects) == [fx.Terminate(key) for key in running]
    assert finished(effects) == {waiting: Outcome.PREEMPTED}
    assert finished(bench.run(*bench.keys())) != {}, "late assignments must be rejected"
    bench.worker.on_ticked(ev.Ticked(), NOW + 5.0)
    assert of(fx.Kill, bench.settle()) == [fx.Kill(key) for key in running]
    ended = dict(zip(running, (Outcome.SIGNAL, Outcome.OK), strict=True))
    assert finished(bench.progress(ended=ended)) == {running[0]: Outcome.PREEMPTED, running[1]: Outcome.OK}
    assert not bench.worker.has_stopped
    owed = tuple(bench.worker._unacknowledged)
    bench.worker.on_acknowledged(1, msg.Acknowledged(TERM, owed), NOW)
    assert bench.worker.has_stopped


@pytest.mark.parametrize("keeps_tasks", [False, True], ids=["stop", "restart"])
@pytest.mark.parametrize("type", ["http", "python", "pay"])
def test_a_stop_lets_calls_finish_within_the_grace_period(type: str, keeps_tasks: bool) -> None:
    bench = Bench(msg.Offer(3, {"cpus": to_milli_units(3)}, {}, (type,)))
    good, bad, endless, waiting = bench.keys(4)
    bench.run(good, bad, endless, waiting, type=type, grace_s=600.0)
    bench.worker.on_stop_requested(ev.StopRequested(30.0, keeps_tasks), NOW)
    effects = bench.settle()
    assert (of(fx.Terminate, effects), finished(effects)) == ([], {waiting: Outcome.PREEMPTED})
    ended = {good: Outcome.OK, bad: Outcome.EXCEPTION}
    assert finished(bench.progress(ended=ended, now=NOW + 29.0)) == ended
    bench.worker.on_ticked(ev.Ticked(), NOW + 29.0)
    assert of(fx.Terminate, bench.settle()) == []
    assert bench.worker.next_deadline() == NOW + 30.0
    bench.worker.on_ticked(ev.Ticked(), NOW + 30.0)
    assert of(fx.Terminate, bench.settle()) == [fx.Terminate(endless)]
    bench.worker.on_ticked(ev.Ticked(), NOW + 30.0 + INTERRUPT_GRACE_S)
    assert of(fx.Kill, bench.settle()) == [fx.Kill(endless)]
    assert not bench.worker.has_stopped
    assert finished(bench.progress(ended={endless: Outcome.SIGNAL}, now=NOW + 33.0)) == {endless: Outcome.PREEMPTED}


def test_a_hurried_stop_skips_the_grace_period() -> None:
    bench = Bench(msg.Offer(2, {"cpus": to_milli_units(2)}, {}, ("command", "http")))
    command, call = bench.keys(2)
    bench.run(command)
    bench.run(call, type="http")
    bench.worker.on_stop_requested(ev.StopRequested(30.0), NOW)
    assert of(fx.Terminate, bench.settle()) == [fx.Terminate(command)]
    bench.worker.on_stop_hurried(ev.StopForced("the machine was shut down"), NOW)
    assert of(fx.Terminate, bench.settle()) == [fx.Terminate(call)]
    bench.worker.on_ticked(ev.Ticked(), NOW + INTERRUPT_GRACE_S)
    effects = bench.settle()
    assert of(fx.Kill, effects) == [fx.Kill(call)]
    assert of(fx.AbortDelivery, effects) == [fx.AbortDelivery(command, "the machine was shut down")]


SENDING = msg.AttemptProgress(0.5, "sends 1 file (2GiB)", phase="sending_results")


def test_a_stop_waits_for_files_and_then_for_the_leader(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key)
    bench.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    bench.worker.on_progressed(ev.Progressed([msg.AttemptStarted(key, NOW, SENDING)], []), NOW)
    bench.worker.on_ticked(ev.Ticked(), NOW + 1000.0)
    assert of(fx.AbortDelivery, bench.settle(NOW + 1000.0)) == []
    assert bench.worker.awaited_deliveries() == {key: SENDING}
    assert finished(bench.progress(ended={key: Outcome.OK}, now=NOW + 1000.0)) == {key: Outcome.OK}
    assert not bench.worker.has_stopped
    bench.worker.on_acknowledged(1, msg.Acknowledged(TERM, (key,)), NOW + 1000.0)
    assert bench.worker.has_stopped


def test_only_a_repeated_cancel_ends_a_delivery_that_has_begun(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key)

    def cancel(*, is_repeated: bool) -> list[object]:
        bench.worker.on_cancel(1, msg.Cancel(TERM, (key,), is_repeated), NOW)
        return of(fx.AbortDelivery, bench.settle())

    assert cancel(is_repeated=False) == cancel(is_repeated=True) == []
    bench.worker.on_progressed(ev.Progressed([msg.AttemptStarted(key, NOW, SENDING)], []), NOW)
    assert cancel(is_repeated=False) == [], "a new leader sends the first cancel again"
    assert cancel(is_repeated=True) == [fx.AbortDelivery(key, "the task was cancelled a second time")]


def test_a_stop_waits_for_a_leader_only_so_long(bench: Bench) -> None:
    (key,) = bench.keys()
    bench.run(key)
    bench.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    bench.progress(ended={key: Outcome.OK})
    assert not bench.worker.has_stopped
    end = NOW + 5.0 + STOP_ACK_TIMEOUT_S
    bench.worker.on_ticked(ev.Ticked(), end)
    assert bench.worker.has_stopped
    alone = Bench()
    alone.run(key)
    alone.worker.on_stop_requested(ev.StopRequested(5.0), NOW)
    alone.worker.on_peer_down(ev.PeerDown(1, "cut"), NOW)
    assert not alone.worker.has_stopped
    alone.progress(ended={key: Outcome.OK})
    assert alone.worker.has_stopped, "without a leader, the journaled outcome is enough"


def test_the_worker_counts_running_waiting_and_unacknowledged_attempts(bench: Bench) -> None:
    bench.run(*bench.keys(5))
    assert (bench.worker.running_count, bench.worker.waiting_count, bench.worker.unacknowledged_count) == (2, 3, 0)


def test_a_clock_that_was_set_back_ends_nothing() -> None:
    bench = Bench()
    (key,) = bench.keys()
    bench.run(key, type="http", timeout_s=600.0)
    bench.worker.utc = lambda now: now + 3600
    bench.progress(started=[key], now=NOW)
    bench.worker.on_ticked(ev.Ticked(), NOW + 599)
    assert fx.Terminate(key) not in bench.settle(NOW + 599)
    bench.worker.on_ticked(ev.Ticked(), NOW + 601)
    assert fx.Terminate(key) in bench.settle(NOW + 601)


def test_attempts_adopted_by_a_closed_worker_leave_capacity_when_it_opens() -> None:
    bench = Bench(replace(offer(2), slots=0, unavailable_reason="paused"), is_registered=False)
    held, new = bench.keys(2)
    bench.worker.on_journal_loaded(
        ev.JournalLoaded(TERM, [], [], held=[ev.RunningAttempt(held, TaskSpec("command"), NOW)]), NOW
    )
    bench.register()
    bench.worker.on_offer_changed(ev.OfferChanged(offer(2)), NOW)
    assert begun(bench.run(new)) == [new]


@pytest.mark.parametrize(("after_s", "kills"), [(1.0, False), (10.0, True)])
def test_a_second_cancel_ends_the_grace_period_unless_it_comes_at_once(
    bench: Bench, after_s: float, kills: bool
) -> None:
    (key,) = bench.keys()
    bench.run(key, grace_s=3600.0)
    bench.worker.on_cancel(1, msg.Cancel(TERM, (key,)), NOW)
    bench.worker.on_cancel(1, msg.Cancel(TERM, (key,), is_repeated=True), NOW + after_s)
    bench.worker.on_ticked(ev.Ticked(), NOW + 60.0)
    effects = bench.settle()
    assert (of(fx.Kill, effects), of(fx.AbortDelivery, effects)) == ([fx.Kill(key)] if kills else [], [])
