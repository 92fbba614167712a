"""Tasks that a worker refuses, because it would run them as a user with more rights than their submitter.

The labels of a worker give the kinds that it refuses, and the spec of a task gives the task's kinds. Both are bit
masks, which placement compares. See docs/decisions/0030-trust-nodes-and-track-origin.md.
"""

from __future__ import annotations

from collections.abc import Mapping

ORIGIN_LABEL = "taskd.origin"
COMMANDS_LABEL = "taskd.commands"
SUBMITTERS_LABEL = "submitters"  # The label of a worker that runs commands as the users who submitted them.

FROM_WORKER = 1  # a task that was submitted at a node that has only the worker key
OF_OTHERS = 2  # a command of a user other than root
OF_ROOT = 4  # a command of root
UNPROVEN = 8  # a command whose owner is unverified, because it was submitted through a worker

_GUARDS = {
    FROM_WORKER: (ORIGIN_LABEL, "scheduler"),
    OF_OTHERS: (COMMANDS_LABEL, "root"),
    OF_ROOT: (SUBMITTERS_LABEL, "yes"),
    UNPROVEN: (SUBMITTERS_LABEL, "yes"),
}
WHY = {
    FROM_WORKER: "runs only tasks submitted on a scheduler's machine, unless its [worker] task_user is set",
    OF_OTHERS: "runs as root and accepts only commands of root, unless its [worker] task_user is set",
    OF_ROOT: "runs commands as the user who submitted them, and none as root: submit as another user",
    UNPROVEN: (
        "runs commands as the user who submitted them, and trusts only schedulers to identify that user: "
        "submit with a token from `taskd token create` on a scheduler, or set [scheduler] trust_workers_about_users"
    ),
}


def kinds_of(type: str, owner: str, origin: str) -> int:
    """The bit mask of a task's kinds."""
    is_from_worker = origin != "scheduler"
    kinds = FROM_WORKER if is_from_worker else 0
    if type in ("command", "python", "notify"):  # These types run as the same user as the submitter's own code.
        kinds |= OF_ROOT if owner == "root" else OF_OTHERS
        if is_from_worker:
            kinds |= UNPROVEN
    return kinds


def refused_by(labels: Mapping[str, str], *, trusts_workers: bool = False) -> int:
    """The bit mask of the kinds that a worker with these labels refuses. `trusts_workers`: workers are believed about
    who submitted a task."""
    refused = 0
    for kind, (label, value) in _GUARDS.items():
        if labels.get(label) == value:
            refused |= kind
    if trusts_workers:
        refused &= ~UNPROVEN
    return refused


def guards(*, holds_scheduler_key: bool, is_root: bool) -> dict[str, str]:
    """The labels that protect a worker which runs all tasks as the daemon's own user.

    With the scheduler key, it refuses tasks that were submitted through a worker. As root, it refuses the commands of
    other users.
    """
    wanted = (FROM_WORKER if holds_scheduler_key else 0) | (OF_OTHERS if is_root else 0)
    return dict(guard for kind, guard in _GUARDS.items() if kind & wanted)
