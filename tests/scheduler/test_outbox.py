"""Group commit: an effect is released as soon as the rows it depends on are durable, and no earlier."""

from hypothesis import given
from hypothesis import strategies as st

from taskd.core import effects as fx
from taskd.core.tasks.spec import Attempt, Outcome, Record, TaskSpec, TaskState
from taskd.core.tasks.task import Task
from taskd.errors import Unavailable
from taskd.protocol.messages import CommitId, MetadataRow, NodeRow, Term
from taskd.scheduler.disk.outbox import Outbox
from tests.support.store_samples import node_row

TERM = Term(4, 1, 9)


def task(number: int = 1) -> Task:
    return Task(number.to_bytes(16, "big"), TaskSpec("command"), b"", TaskState.QUEUED, Record([]))


def node(number: int) -> MetadataRow:
    return node_row(NodeRow(number, f"node{number}", ("worker",), None, 0.0))


def reply(number: int) -> fx.Reply:
    return fx.Reply(number, None, promises_durability=True)


def leader_outbox() -> Outbox:
    """Return an outbox whose first commit of TERM is durable."""
    outbox = Outbox()
    outbox.start_term(TERM)
    outbox.on_committed(only_commit(outbox.release()).seq)
    return outbox


def only_commit(effects: list[fx.Effect]) -> fx.Commit:
    (commit,) = effects
    assert isinstance(commit, fx.Commit)
    return commit


def test_reply_is_released_immediately_if_no_writes_are_pending() -> None:
    outbox = Outbox()
    outbox.after_durable(reply(1))
    assert replies(outbox.release()) == [(1, "local")]
    assert outbox.release() == []
    assert outbox.is_idle


@given(st.lists(st.sampled_from(("row", "effect", "release", "committed")), max_size=60))
def test_effects_are_released_in_order_after_earlier_rows_are_durable(operations: list[str]) -> None:
    outbox = Outbox()
    queued_effects: list[tuple[int, set[int]]] = []  # effects in submission order, each with the rows written before it
    rows: set[int] = set()
    durable: set[int] = set()
    in_flight: fx.Commit | None = None
    released: list[int] = []

    def apply_effects(effects: list[fx.Effect]) -> None:
        nonlocal in_flight
        for effect in effects:
            if isinstance(effect, fx.Commit):
                assert in_flight is None, "two commits in flight"
                in_flight = effect
            else:
                assert isinstance(effect, fx.Reply)
                assert queued_effects[effect.call][1] <= durable
                released.append(effect.call)

    def commit() -> None:
        nonlocal in_flight
        if in_flight is not None:
            durable.update(int(row.name) for row in in_flight.metadata)
            seq, in_flight = in_flight.seq, None
            apply_effects(outbox.on_committed(seq))

    for number, operation in enumerate(operations):
        if operation == "row":
            rows.add(number)
            outbox.write_metadata(node(number))
        elif operation == "effect":
            outbox.after_durable(reply(len(queued_effects)))
            queued_effects.append((number, set(rows)))
        elif operation == "release":
            apply_effects(outbox.release())
        else:
            commit()
    while not outbox.is_idle or len(released) < len(queued_effects):
        apply_effects(outbox.release())
        commit()
    assert released == list(range(len(queued_effects)))
    assert durable == rows


def test_commit_contains_latest_task_state_when_outbox_is_flushed() -> None:
    outbox = Outbox()
    outbox.start_term(TERM)
    queued_task = task()
    outbox.insert(queued_task)
    queued_task.move(TaskState.CANCELLED, 7.0)
    outbox.update(queued_task)
    commit = only_commit(outbox.release())
    assert (commit.term, [row.state for row in commit.inserted], commit.updated) == (TERM, [TaskState.CANCELLED], [])
    assert (commit.inserted[0].epoch, commit.inserted[0].lsn) == (4, 1)


def test_updates_are_coalesced_within_a_commit() -> None:
    outbox = leader_outbox()
    queued_task = task()
    outbox.update(queued_task)
    outbox.update(queued_task)
    assert len(only_commit(outbox.release()).updated) == 1
    outbox.update(queued_task)
    assert outbox.release() == []
    (announce,) = outbox.on_committed(2)
    assert isinstance(announce, fx.Announce)
    assert len(only_commit(outbox.release()).updated) == 1


def test_lsn_restarts_in_each_term() -> None:
    outbox = Outbox()
    outbox.start_term(TERM)
    assert (outbox.term, outbox.lsn) == (TERM, 1)
    seq = only_commit(outbox.release()).seq
    assert outbox.lsn == 2
    outbox.on_committed(seq)
    outbox.start_term(Term(5, 1, 9))
    assert outbox.lsn == 1
    assert only_commit(outbox.release()).seq == seq + 1


def test_outbox_contains_task_until_row_is_durable() -> None:
    outbox = leader_outbox()
    queued_task = task()
    outbox.insert(queued_task)
    assert queued_task.id in outbox
    outbox.release()
    assert queued_task.id in outbox
    outbox.on_committed(2)
    assert queued_task.id not in outbox


def test_term_of_another_leader_is_written_without_commit_id() -> None:
    outbox = Outbox()
    outbox.write_greatest_term(TERM)
    assert not outbox.is_idle
    commit = only_commit(outbox.release())
    assert commit.term == TERM
    assert not commit.version_vector
    assert outbox.lsn == 0


def test_failed_commit_returns_pending_replies_and_outbox_sends_nothing_more() -> None:
    outbox = leader_outbox()
    outbox.insert(task())
    outbox.after_durable(reply(1))
    outbox.release()
    outbox.insert(task(2))
    outbox.after_durable(reply(2))
    dropped = outbox.on_commit_failed()
    assert [effect for effect in dropped if isinstance(effect, fx.Reply)] == [reply(1), reply(2)]
    outbox.insert(task(3))
    outbox.after_durable(reply(3))
    assert outbox.release() == []


def test_task_change_event_includes_attempt_report_only_in_final_state() -> None:
    outbox = leader_outbox()
    queued_task = task()
    queued_task.move(TaskState.ASSIGNED, 6.0)
    attempt = Attempt(1, TERM, 1, 11, 6.0, outcome=Outcome.EXCEPTION, report=b"report", reason="why")
    queued_task.record.attempts.append(attempt)
    for state, report in ((TaskState.RETRYING, b""), (TaskState.QUEUED, b""), (TaskState.CANCELLED, b"report")):
        queued_task.move(state, 7.0)
        outbox.update(queued_task)
        commit = only_commit(outbox.release())
        (announce,) = outbox.on_committed(commit.seq)
        assert announce == fx.Announce([fx.Change(queued_task.id, state, 7.0, 1, 11, report, "why", commit.commit_id)])


def test_task_change_event_tells_whether_task_succeeded_twice() -> None:
    outbox = leader_outbox()
    merged_task = task()
    for number, expected in ((1, False), (2, True)):
        merged_task.record.attempts.append(Attempt(number, TERM, number, 11, 6.0, outcome=Outcome.OK))
        outbox.update(merged_task)
        (announce,) = outbox.on_committed(only_commit(outbox.release()).seq)
        assert isinstance(announce, fx.Announce)
        assert [change.has_succeeded_twice for change in announce.changes] == [expected]


# -- Replication -------------------------------------------------------------------------------------------------------


def replies(effects: list[fx.Effect]) -> list[tuple[int, str]]:
    return [(effect.call, effect.durability) for effect in effects if isinstance(effect, fx.Reply)]


def insert_and_reply(outbox: Outbox, number: int) -> None:
    outbox.insert(task(number))
    outbox.after_durable(reply(number))


def test_replies_wait_for_replication_but_commits_do_not() -> None:
    outbox = leader_outbox()
    outbox.needs_replication = True
    insert_and_reply(outbox, 1)
    assert outbox.on_committed(only_commit(outbox.release()).seq) == []
    insert_and_reply(outbox, 2)
    second = only_commit(outbox.release())
    assert replies(outbox.on_replicated(2)) == [(1, "replicated")]
    assert replies(outbox.on_replicated(3)) == [], "the commit is not yet durable locally"
    assert replies(outbox.on_committed(second.seq)) == [(2, "replicated")]
    assert outbox.is_idle


def test_reply_without_writes_does_not_overtake_replies_awaiting_replication() -> None:
    outbox = leader_outbox()
    outbox.needs_replication = True
    insert_and_reply(outbox, 1)
    outbox.on_committed(only_commit(outbox.release()).seq)
    outbox.after_durable(reply(2))
    assert outbox.release() == []
    assert [call for call, _ in replies(outbox.on_replicated(2))] == [1, 2]


def test_reply_without_writes_reports_durability_level_of_earlier_commits() -> None:
    # A task is resubmitted while its commit is in flight.
    outbox = leader_outbox()
    insert_and_reply(outbox, 1)
    commit = only_commit(outbox.release())
    outbox.after_durable(reply(2))
    assert replies(outbox.on_committed(commit.seq)) == [(1, "local")]
    assert replies(outbox.release()) == [(2, "local")]
    outbox.needs_replication = True
    insert_and_reply(outbox, 3)
    commit = only_commit(outbox.release())
    assert outbox.on_committed(commit.seq) == []
    assert replies(outbox.on_replicated(outbox.lsn - 1)) == [(3, "replicated")]
    outbox.after_durable(reply(4))
    assert replies(outbox.release()) == [(4, "replicated")]


def test_pending_replies_fall_back_to_local_durability_or_fail_when_standby_is_lost() -> None:
    for rejects_local, expected in ((False, [(1, "local")]), (True, [(1, "")])):
        outbox = leader_outbox()
        outbox.needs_replication, outbox.requires_replica = True, rejects_local
        insert_and_reply(outbox, 1)
        outbox.on_committed(only_commit(outbox.release()).seq)
        effects = outbox.stop_awaiting_replication()
        assert replies(effects) == expected
        (response,) = (effect.value for effect in effects if isinstance(effect, fx.Reply))
        assert isinstance(response, Unavailable) is rejects_local


def test_resigning_leadership_returns_pending_replies_and_completes_in_flight_commit() -> None:
    outbox = leader_outbox()
    outbox.needs_replication = True
    insert_and_reply(outbox, 1)
    outbox.on_committed(only_commit(outbox.release()).seq)
    insert_and_reply(outbox, 2)
    in_flight = only_commit(outbox.release())
    insert_and_reply(outbox, 3)
    assert [call for call, _ in replies(outbox.resign())] == [1, 2, 3]
    assert not outbox.is_durable
    assert replies(outbox.on_committed(in_flight.seq)) == []
    assert outbox.is_idle
    assert outbox.version_vector.lsn_of(TERM) == 3


def test_stale_replication_page_does_not_lower_version_vector() -> None:
    outbox = Outbox()
    other = Term(3, 7, 7)
    outbox.advance_version_vector([CommitId(other, 5)])
    first = only_commit(outbox.release())
    outbox.advance_version_vector([CommitId(other, 4)])
    outbox.write_greatest_term(other)
    outbox.on_committed(first.seq)
    assert only_commit(outbox.release()).version_vector == []


def test_resigning_leadership_preserves_unreplicated_rows_flag() -> None:
    outbox = Outbox()
    outbox.load([], None, has_unreplicated=True)
    outbox.start_term(TERM)
    outbox.set_has_unreplicated(has_unreplicated=False)
    outbox.resign()
    assert outbox.has_unreplicated
    assert only_commit(outbox.release()).has_unreplicated is True
