"""Which commits a leader rewrites after a shared database has lost some."""

import pytest

from taskd.protocol.messages import CommitId, Term
from taskd.store.postgres.repair import RepairPlan, plan_repair

EARLIER = Term(1, 1, 1)
OURS = Term(2, 2, 1)
LATER = Term(3, 1, 1)
VACANT = Term(3, 2, 0)
FOLLOWS = CommitId(EARLIER, 9)


def ours(*lsns: int) -> tuple[CommitId, ...]:
    return tuple(CommitId(OURS, lsn) for lsn in lsns)


@pytest.mark.parametrize(
    ("stored", "kept", "repair"),
    [
        pytest.param(CommitId(OURS, 3), ours(2, 3), RepairPlan(), id="nothing is lost"),
        pytest.param(CommitId(LATER, 1), ours(2, 3), RepairPlan(deposed_by=LATER), id="another scheduler leads"),
        pytest.param(
            CommitId(OURS, 1), ours(2, 3), RepairPlan(resend=ours(2, 3)), id="last commits of this leader are lost"
        ),
        pytest.param(FOLLOWS, ours(1, 2, 3), RepairPlan(resend=ours(1, 2, 3)), id="whole term of this leader is lost"),
        pytest.param(
            CommitId(OURS, 1),
            ours(3),
            RepairPlan(skip_to_lsn=2, resend=ours(3), vacant_term=VACANT),
            id="more commits are lost than the leader retained",
        ),
        pytest.param(
            CommitId(EARLIER, 8),
            ours(1, 2, 3),
            RepairPlan(resend=ours(1, 2, 3), vacant_term=VACANT),
            id="commits of the previous term are lost too",
        ),
        pytest.param(
            CommitId(OURS, 1),
            ours(3, 4),
            RepairPlan(skip_to_lsn=2, resend=ours(3), vacant_term=VACANT),
            id="commit in progress",
        ),
    ],
)
def test_commits_to_resend_after_database_rollback_depend_on_which_were_lost(
    stored: CommitId, kept: tuple[CommitId, ...], repair: RepairPlan
) -> None:
    assert plan_repair(stored, kept, last_durable=CommitId(OURS, 3), predecessor=FOLLOWS) == repair
