"""Leader election from the perspective of one scheduler."""

from __future__ import annotations

import msgspec
import pytest

from taskd.core.epochs import EPOCH_CEILING, EPOCH_JUMP_MAX, EPOCH_MAX
from taskd.core.events import VersionRejected
from taskd.protocol.messages import Leading, Role, Term
from taskd.scheduler.election.election import DENIED_WAIT_S, GRANT_S, JOIN_S, LOST_WAIT_S, REPORT_WAIT_S, Election
from taskd.scheduler.election.other_versions import REJECTION_VALID_S
from tests.support.core_world import info

LATER = 100.0 + JOIN_S


@pytest.fixture
def election() -> Election:
    """The election state of node 5, whose join period started at time 100."""
    election = Election(info(5, "scheduler", boot=7))
    election.join(100.0)
    return election


def meet(
    election: Election, node_id: int, says: Term | None = None, *, may_lead: bool = True, role: Role = "scheduler"
) -> None:
    """Connect a peer that reports following `followed_term`."""
    election.on_peer_up(info(node_id, role), 100.0)
    election.on_leading(node_id, Leading(says, may_lead and role == "scheduler"), is_proven=True)


def test_a_scheduler_does_not_claim_during_the_join_period(election: Election) -> None:
    assert not Election(info(5, "scheduler")).may_claim(1e9), "its disk has not been read yet"
    assert not election.may_claim(LATER - 0.01)
    assert election.next_deadline(100.0) == LATER
    assert election.may_claim(LATER)
    assert election.next_deadline(LATER) is None


def test_an_empty_disk_is_given_as_the_reason_for_no_leader(election: Election) -> None:
    assert "looking for each other" in election.no_leader_reason(100.0)
    election.join(100.0, 10.0)
    assert "disk is empty or was restored: it will lead in 8 s" in election.no_leader_reason(102.0)
    assert "looking for each other" in election.no_leader_reason(109.9)


def test_a_stalled_scheduler_repeats_the_join_period(election: Election) -> None:
    election.join(200.0)
    assert not election.is_ready(200.0)
    assert election.may_claim(200.0 + JOIN_S)


def test_a_claim_has_a_term_above_all_known_terms(election: Election) -> None:
    assert election.next_term() == Term(1, 5, 7)
    other = Election(info(5, "scheduler", boot=8))
    other.greatest_term = Term(41, 9, 1)
    assert other.next_term() == Term(42, 5, 8)


def test_a_lower_id_goes_first_and_a_higher_one_does_not(election: Election) -> None:
    meet(election, 6)
    election.on_peer_up(info(5, "scheduler"), 100.0)  # The local node itself.
    assert [node.node_id for node in election.schedulers()] == [6]
    assert election.may_claim(LATER)
    meet(election, 4)
    assert not election.may_claim(LATER)
    election.on_peer_down(4, LATER, is_orderly=False)
    assert election.may_claim(LATER)


def test_a_lower_id_that_may_not_lead_is_not_waited_for(election: Election) -> None:
    meet(election, 4, may_lead=False)
    assert election.may_claim(LATER)


def test_a_lower_worker_is_not_waited_for(election: Election) -> None:
    meet(election, 4, role="worker")
    assert election.may_claim(LATER)


def test_a_claim_waits_for_the_first_report_of_a_new_peer(election: Election) -> None:
    election.on_peer_up(info(9, "worker"), LATER)
    assert not election.may_claim(LATER)
    election.on_leading(9, Leading(None), is_proven=True)
    assert election.may_claim(LATER)


@pytest.mark.parametrize("role", ["scheduler", "worker"])
def test_no_claim_is_made_while_a_peer_has_a_leader(election: Election, role: Role) -> None:
    meet(election, 9, Term(3, 1, 1), role=role)
    assert not election.may_claim(LATER)
    election.on_leading(9, Leading(Term(2, 5, 1)), is_proven=True)
    assert election.may_claim(LATER), "the peer follows this node"


def test_a_leader_is_followed_and_after_its_loss_given_a_moment_to_come_back(election: Election) -> None:
    term = Term(1, 9, 1)
    meet(election, 9, term)
    assert election.followed_term == term
    assert not election.may_claim(LATER)
    election.on_peer_down(9, LATER, is_orderly=False)
    assert election.followed_term is None
    assert not election.may_claim(LATER)
    assert election.may_claim(LATER + LOST_WAIT_S)


def test_a_leader_that_said_goodbye_is_not_waited_for(election: Election) -> None:
    meet(election, 9, Term(1, 9, 1))
    election.on_peer_down(9, LATER, is_orderly=True)
    assert election.may_claim(LATER)


def test_a_leader_that_withdraws_is_no_longer_followed(election: Election) -> None:
    meet(election, 9, Term(1, 9, 1))
    meet(election, 8)
    assert election.followed_term is not None
    election.on_leading(9, Leading(None, may_lead=True), is_proven=True)
    assert election.followed_term is None


def test_a_second_hand_term_raises_the_epoch_but_makes_no_leader(election: Election) -> None:
    meet(election, 9, Term(7, 4, 1))
    assert election.followed_term is None
    assert election.next_term().epoch == 8


def test_a_leader_of_a_lesser_term_is_not_followed(election: Election) -> None:
    election.greatest_term = Term(4, 3, 1)
    meet(election, 9, Term(4, 9, 1))
    assert election.followed_term is None
    assert election.is_stale(Term(4, 9, 1))
    election.on_leading(9, Leading(Term(5, 9, 1), may_lead=True), is_proven=True)
    assert election.followed_term == Term(5, 9, 1)


def test_a_greater_term_ends_following_the_lesser(election: Election) -> None:
    meet(election, 9, Term(4, 9, 1))
    election.observe_term(Term(5, 3, 1))
    assert election.followed_term is None


def test_a_peer_whose_claim_was_granted_is_given_time(election: Election) -> None:
    meet(election, 9)
    election.grant(Term(4, 9, 1), LATER)
    assert not election.may_claim(LATER)
    election.on_leading(9, Leading(None, may_lead=True), is_proven=True)
    assert election.may_claim(LATER), "the peer withdrew its claim"


def test_the_wait_after_a_granted_claim_is_bounded(election: Election) -> None:
    meet(election, 9)
    election.grant(Term(4, 9, 1), LATER)
    assert election.next_deadline(LATER) == LATER + GRANT_S
    assert not election.may_claim(LATER + GRANT_S - 0.01)
    assert election.may_claim(LATER + GRANT_S)


def test_a_denied_claim_is_retried_later(election: Election) -> None:
    election.on_denied(LATER)
    assert not election.may_claim(LATER)
    assert election.is_ready(LATER), "it stays ready, so other schedulers need not claim instead"
    assert election.may_claim(LATER + DENIED_WAIT_S)


def test_an_epoch_far_above_all_known_epochs_is_refused(election: Election) -> None:
    election.greatest_term = Term(10, 9, 1)
    meet(election, 9)
    with pytest.raises(ValueError, match="too far above"):
        election.on_leading(9, Leading(Term(10 + EPOCH_JUMP_MAX + 1, 9, 1)), is_proven=True)
    assert election.followed_term is None
    election.on_leading(9, Leading(Term(10 + EPOCH_JUMP_MAX, 9, 1)), is_proven=True)
    assert election.followed_term is not None


def test_a_node_without_an_epoch_accepts_any_plausible_epoch(election: Election) -> None:
    meet(election, 9)
    with pytest.raises(ValueError, match="too far above"):
        election.on_leading(9, Leading(Term(EPOCH_MAX + 1, 9, 1)), is_proven=True)
    election.on_leading(9, Leading(Term(EPOCH_MAX - 9, 9, 1)), is_proven=True)
    assert election.followed_term is not None


def test_a_greater_term_always_exists(election: Election) -> None:
    election.greatest_term = Term(EPOCH_CEILING - 1, 9, 1)
    meet(election, 9)
    with pytest.raises(ValueError, match="too far above"):
        election.on_leading(9, Leading(Term(EPOCH_CEILING + 1, 9, 1)), is_proven=True)
    assert msgspec.convert(msgspec.to_builtins(election.next_term()), Term).epoch == EPOCH_CEILING


def test_an_unsigned_term_from_a_worker_is_ignored(election: Election) -> None:
    election.on_peer_up(info(11, "worker"), LATER)
    with pytest.raises(ValueError, match="no signature"):
        election.on_leading(11, Leading(Term(3, 1, 1)), is_proven=False)
    assert election.greatest_term is None
    assert election.may_claim(LATER)


def test_a_silent_peer_delays_a_claim_only_briefly(election: Election) -> None:
    election.on_peer_up(info(11, "worker"), LATER)
    assert not election.may_claim(LATER + REPORT_WAIT_S - 0.01)
    assert election.next_deadline(LATER) == LATER + REPORT_WAIT_S
    assert election.may_claim(LATER + REPORT_WAIT_S)


def refuse(election: Election, now: float, *, is_newer: bool, leads: bool, may_lead: bool = True) -> None:
    """Simulate scheduler 2 rejecting the connection because it runs a different version."""
    event = VersionRejected(2, "lab2", is_scheduler=True, is_newer=is_newer, is_leader=leads, may_lead=may_lead)
    election.other_versions.on_rejected(event, now)


def test_a_leader_of_another_version_counts_until_its_answer_expires(election: Election) -> None:
    refuse(election, LATER, is_newer=False, leads=True)
    assert election.no_leader_reason(LATER) == "lab2 leads with an older version of taskd, so this scheduler waits"
    refuse(election, LATER + 1, is_newer=False, leads=False)
    assert not election.may_claim(LATER + 1), "it may have handed over to a scheduler that has not responded yet"
    assert election.next_deadline(LATER + 1) == LATER + REJECTION_VALID_S
    assert election.may_claim(LATER + REJECTION_VALID_S)


def test_without_a_leader_only_a_newer_version_is_waited_for_and_only_until_it_stops(election: Election) -> None:
    refuse(election, LATER, is_newer=False, leads=False)
    assert election.may_claim(LATER)
    refuse(election, LATER, is_newer=True, leads=False)
    assert not election.may_claim(LATER)
    refuse(election, LATER, is_newer=True, leads=False, may_lead=False)
    assert election.may_claim(LATER)


def test_the_wait_ends_when_the_old_leader_connects_with_our_version(election: Election) -> None:
    refuse(election, LATER, is_newer=False, leads=True)
    meet(election, 2, role="worker")
    assert not election.may_claim(LATER), "a worker's key is enough to connect with any node ID"
    meet(election, 2, may_lead=False)
    assert election.may_claim(LATER)


def test_a_scheduler_with_a_slow_disk_gets_five_seconds_to_report_that_it_leads(election: Election) -> None:
    election.on_peer_up(info(9, "scheduler"), LATER)
    assert not election.may_claim(LATER + 4.99)
    assert election.may_claim(LATER + 5.0)
