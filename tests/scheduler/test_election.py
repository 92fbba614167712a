"""Leader election from the perspective of one scheduler."""

import msgspec
import pytest

from taskd.core.epochs import EPOCH_CEILING, EPOCH_JUMP_MAX, EPOCH_MAX
from taskd.core.events import VersionRejected
from taskd.protocol.messages import Leading, Role, Term
from taskd.scheduler.election.election import DENIED_WAIT_S, GRANT_S, JOIN_S, LOST_WAIT_S, REPORT_WAIT_S, Election
from taskd.scheduler.election.other_versions import REJECTION_VALID_S
from tests.support.core_simulation import info

AFTER_JOIN = 100.0 + JOIN_S


@pytest.fixture
def election() -> Election:
    """The election state of node 5, whose join period started at time 100."""
    election = Election(info(5, "scheduler", boot=7))
    election.join(100.0)
    return election


def connect_peer(
    election: Election,
    node_id: int,
    followed_term: Term | None = None,
    *,
    may_lead: bool = True,
    role: Role = "scheduler",
) -> None:
    """Connect a peer that reports following `followed_term`."""
    election.on_peer_up(info(node_id, role), 100.0)
    election.on_leading(node_id, Leading(followed_term, may_lead and role == "scheduler"), is_proven=True)


def test_scheduler_does_not_claim_leadership_during_join_period(election: Election) -> None:
    assert not Election(info(5, "scheduler")).may_claim(1e9), "its disk has not been read yet"
    assert not election.may_claim(AFTER_JOIN - 0.01)
    assert election.next_deadline(100.0) == AFTER_JOIN
    assert election.may_claim(AFTER_JOIN)
    assert election.next_deadline(AFTER_JOIN) is None


def test_empty_disk_is_reported_as_reason_for_no_leader(election: Election) -> None:
    assert "looking for each other" in election.no_leader_reason(100.0)
    election.join(100.0, 10.0)
    assert "disk is empty or was restored: it will lead in 8 s" in election.no_leader_reason(102.0)
    assert "looking for each other" in election.no_leader_reason(109.9)


def test_scheduler_waits_out_join_period_again_after_stall(election: Election) -> None:
    election.join(200.0)
    assert not election.is_ready(200.0)
    assert election.may_claim(200.0 + JOIN_S)


def test_next_term_exceeds_all_known_terms(election: Election) -> None:
    assert election.next_term() == Term(1, 5, 7)
    other = Election(info(5, "scheduler", boot=8))
    other.greatest_term = Term(41, 9, 1)
    assert other.next_term() == Term(42, 5, 8)


def test_scheduler_yields_leadership_only_to_lower_node_ids(election: Election) -> None:
    connect_peer(election, 6)
    election.on_peer_up(info(5, "scheduler"), 100.0)  # The local node itself.
    assert [node.node_id for node in election.schedulers()] == [6]
    assert election.may_claim(AFTER_JOIN)
    connect_peer(election, 4)
    assert not election.may_claim(AFTER_JOIN)
    election.on_peer_down(4, AFTER_JOIN, is_orderly=False)
    assert election.may_claim(AFTER_JOIN)


def test_scheduler_does_not_yield_leadership_to_ineligible_peer_with_lower_id(election: Election) -> None:
    connect_peer(election, 4, may_lead=False)
    assert election.may_claim(AFTER_JOIN)


def test_scheduler_does_not_yield_leadership_to_worker_with_lower_id(election: Election) -> None:
    connect_peer(election, 4, role="worker")
    assert election.may_claim(AFTER_JOIN)


def test_leadership_claim_waits_until_new_peer_reports_which_leader_it_follows(election: Election) -> None:
    election.on_peer_up(info(9, "worker"), AFTER_JOIN)
    assert not election.may_claim(AFTER_JOIN)
    election.on_leading(9, Leading(None), is_proven=True)
    assert election.may_claim(AFTER_JOIN)


@pytest.mark.parametrize("role", ["scheduler", "worker"])
def test_scheduler_does_not_claim_leadership_while_a_peer_follows_a_leader(election: Election, role: Role) -> None:
    connect_peer(election, 9, Term(3, 1, 1), role=role)
    assert not election.may_claim(AFTER_JOIN)
    election.on_leading(9, Leading(Term(2, 5, 1)), is_proven=True)
    assert election.may_claim(AFTER_JOIN), "the peer follows this node"


def test_leadership_claim_waits_for_grace_period_after_leader_disconnects(election: Election) -> None:
    term = Term(1, 9, 1)
    connect_peer(election, 9, term)
    assert election.followed_term == term
    assert not election.may_claim(AFTER_JOIN)
    election.on_peer_down(9, AFTER_JOIN, is_orderly=False)
    assert election.followed_term is None
    assert not election.may_claim(AFTER_JOIN)
    assert election.may_claim(AFTER_JOIN + LOST_WAIT_S)


def test_no_grace_period_after_orderly_leader_shutdown(election: Election) -> None:
    connect_peer(election, 9, Term(1, 9, 1))
    election.on_peer_down(9, AFTER_JOIN, is_orderly=True)
    assert election.may_claim(AFTER_JOIN)


def test_leader_that_steps_down_is_no_longer_followed(election: Election) -> None:
    connect_peer(election, 9, Term(1, 9, 1))
    connect_peer(election, 8)
    assert election.followed_term is not None
    election.on_leading(9, Leading(None, may_lead=True), is_proven=True)
    assert election.followed_term is None


def test_term_reported_by_follower_raises_epoch_but_is_not_followed(election: Election) -> None:
    connect_peer(election, 9, Term(7, 4, 1))
    assert election.followed_term is None
    assert election.next_term().epoch == 8


def test_leader_with_stale_term_is_not_followed(election: Election) -> None:
    election.greatest_term = Term(4, 3, 1)
    connect_peer(election, 9, Term(4, 9, 1))
    assert election.followed_term is None
    assert election.is_stale(Term(4, 9, 1))
    election.on_leading(9, Leading(Term(5, 9, 1), may_lead=True), is_proven=True)
    assert election.followed_term == Term(5, 9, 1)


def test_observing_higher_term_stops_following_current_leader(election: Election) -> None:
    connect_peer(election, 9, Term(4, 9, 1))
    election.observe_term(Term(5, 3, 1))
    assert election.followed_term is None


def test_scheduler_that_voted_for_peer_does_not_claim_leadership_until_peer_withdraws(election: Election) -> None:
    connect_peer(election, 9)
    election.grant(Term(4, 9, 1), AFTER_JOIN)
    assert not election.may_claim(AFTER_JOIN)
    election.on_leading(9, Leading(None, may_lead=True), is_proven=True)
    assert election.may_claim(AFTER_JOIN), "the peer withdrew its claim"


def test_scheduler_that_voted_for_peer_may_claim_leadership_after_timeout(election: Election) -> None:
    connect_peer(election, 9)
    election.grant(Term(4, 9, 1), AFTER_JOIN)
    assert election.next_deadline(AFTER_JOIN) == AFTER_JOIN + GRANT_S
    assert not election.may_claim(AFTER_JOIN + GRANT_S - 0.01)
    assert election.may_claim(AFTER_JOIN + GRANT_S)


def test_denied_leadership_claim_is_retried_later(election: Election) -> None:
    election.on_denied(AFTER_JOIN)
    assert not election.may_claim(AFTER_JOIN)
    assert election.is_ready(AFTER_JOIN), "it stays ready, so other schedulers need not claim leadership instead"
    assert election.may_claim(AFTER_JOIN + DENIED_WAIT_S)


def test_excessive_epoch_jump_is_rejected(election: Election) -> None:
    election.greatest_term = Term(10, 9, 1)
    connect_peer(election, 9)
    with pytest.raises(ValueError, match="too far above"):
        election.on_leading(9, Leading(Term(10 + EPOCH_JUMP_MAX + 1, 9, 1)), is_proven=True)
    assert election.followed_term is None
    election.on_leading(9, Leading(Term(10 + EPOCH_JUMP_MAX, 9, 1)), is_proven=True)
    assert election.followed_term is not None


def test_node_with_no_known_term_accepts_any_epoch_up_to_maximum(election: Election) -> None:
    connect_peer(election, 9)
    with pytest.raises(ValueError, match="too far above"):
        election.on_leading(9, Leading(Term(EPOCH_MAX + 1, 9, 1)), is_proven=True)
    election.on_leading(9, Leading(Term(EPOCH_MAX - 9, 9, 1)), is_proven=True)
    assert election.followed_term is not None


def test_next_term_cannot_overflow(election: Election) -> None:
    election.greatest_term = Term(EPOCH_CEILING - 1, 9, 1)
    connect_peer(election, 9)
    with pytest.raises(ValueError, match="too far above"):
        election.on_leading(9, Leading(Term(EPOCH_CEILING + 1, 9, 1)), is_proven=True)
    assert msgspec.convert(msgspec.to_builtins(election.next_term()), Term).epoch == EPOCH_CEILING


def test_unsigned_term_from_worker_is_rejected(election: Election) -> None:
    election.on_peer_up(info(11, "worker"), AFTER_JOIN)
    with pytest.raises(ValueError, match="no signature"):
        election.on_leading(11, Leading(Term(3, 1, 1)), is_proven=False)
    assert election.greatest_term is None
    assert election.may_claim(AFTER_JOIN)


def test_unresponsive_peer_delays_leadership_claim_only_briefly(election: Election) -> None:
    election.on_peer_up(info(11, "worker"), AFTER_JOIN)
    assert not election.may_claim(AFTER_JOIN + REPORT_WAIT_S - 0.01)
    assert election.next_deadline(AFTER_JOIN) == AFTER_JOIN + REPORT_WAIT_S
    assert election.may_claim(AFTER_JOIN + REPORT_WAIT_S)


def receive_version_rejection(
    election: Election, now: float, *, is_newer: bool, leads: bool, may_lead: bool = True
) -> None:
    """Simulate scheduler 2 rejecting the connection because it runs a different version."""
    event = VersionRejected(2, "lab2", is_scheduler=True, is_newer=is_newer, is_leader=leads, may_lead=may_lead)
    election.other_versions.on_rejected(event, now)


def test_leader_on_other_taskd_version_blocks_election_until_version_rejection_expires(election: Election) -> None:
    receive_version_rejection(election, AFTER_JOIN, is_newer=False, leads=True)
    assert election.no_leader_reason(AFTER_JOIN) == "lab2 leads with an older version of taskd, so this scheduler waits"
    receive_version_rejection(election, AFTER_JOIN + 1, is_newer=False, leads=False)
    assert not election.may_claim(AFTER_JOIN + 1), "it may have handed over to a scheduler that has not responded yet"
    assert election.next_deadline(AFTER_JOIN + 1) == AFTER_JOIN + REJECTION_VALID_S
    assert election.may_claim(AFTER_JOIN + REJECTION_VALID_S)


def test_scheduler_yields_leadership_only_to_eligible_peer_on_newer_taskd_version(election: Election) -> None:
    receive_version_rejection(election, AFTER_JOIN, is_newer=False, leads=False)
    assert election.may_claim(AFTER_JOIN)
    receive_version_rejection(election, AFTER_JOIN, is_newer=True, leads=False)
    assert not election.may_claim(AFTER_JOIN)
    receive_version_rejection(election, AFTER_JOIN, is_newer=True, leads=False, may_lead=False)
    assert election.may_claim(AFTER_JOIN)


def test_version_mismatch_stops_blocking_election_once_old_leader_reconnects_upgraded(election: Election) -> None:
    receive_version_rejection(election, AFTER_JOIN, is_newer=False, leads=True)
    connect_peer(election, 2, role="worker")
    assert not election.may_claim(AFTER_JOIN), "a worker's key is enough to connect with any node ID"
    connect_peer(election, 2, may_lead=False)
    assert election.may_claim(AFTER_JOIN)


def test_election_waits_five_seconds_for_new_scheduler_to_report_its_leader(election: Election) -> None:
    election.on_peer_up(info(9, "scheduler"), AFTER_JOIN)
    assert not election.may_claim(AFTER_JOIN + 4.99)
    assert election.may_claim(AFTER_JOIN + 5.0)
