"""Tasks that a worker rejects because it would run them with more privileges than their submitter has.

A worker's labels determine the kinds that it rejects, and a task's spec determines the task's kinds. Both are bit
masks, which placement compares. See docs/decisions/0030-trust-nodes-and-track-origin.md.
"""

from __future__ import annotations

from collections.abc import Mapping

ORIGIN_LABEL = "taskd.origin"
COMMANDS_LABEL = "taskd.commands"
SUBMITTERS_LABEL = "submitters"  # The label of a worker that runs commands as the users who submitted them.

FROM_WORKER = 1  # a task that was submitted at a node that has only the worker key
OF_OTHERS = 2  # a command owned by a user other than root
OF_ROOT = 4  # a command owned by root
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
    """Return the bit mask of a task's kinds."""
    is_from_worker = origin != "scheduler"
    kinds = FROM_WORKER if is_from_worker else 0
    if type in ("command", "python", "notify"):  # These types run as the same user as the submitter's own code.
        kinds |= OF_ROOT if owner == "root" else OF_OTHERS
        if is_from_worker:
            kinds |= UNPROVEN
    return kinds


def refused_by(labels: Mapping[str, str], *, trusts_workers: bool = False) -> int:
    """Return the bit mask of the task kinds that a worker with these labels rejects.

    With `trusts_workers`, the submitter that a worker reports is trusted.
    """
    refused = 0
    for kind, (label, value) in _GUARDS.items():
        if labels.get(label) == value:
            refused |= kind
    if trusts_workers:
        refused &= ~UNPROVEN
    return refused


def guards(*, holds_scheduler_key: bool, is_root: bool) -> dict[str, str]:
    """Return the labels that protect a worker that runs all tasks as the daemon's user.

    With the scheduler key, it rejects tasks submitted through a worker. As root, it rejects other users' commands.
    """
    wanted = (FROM_WORKER if holds_scheduler_key else 0) | (OF_OTHERS if is_root else 0)
    return dict(guard for kind, guard in _GUARDS.items() if kind & wanted)
