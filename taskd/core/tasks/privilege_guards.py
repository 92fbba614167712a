"""Tasks that a worker rejects because it would run them with more privileges than their submitter has.

A worker's labels determine the kinds that it rejects, and a task's spec determines the task's kinds. Both are bit
masks, which placement compares. See docs/decisions/0030-trust-nodes-and-track-origin.md.
"""

from collections.abc import Mapping

ORIGIN_LABEL = "taskd.origin"
COMMANDS_LABEL = "taskd.commands"
SUBMITTERS_LABEL = "submitters"  # The label of a worker that runs commands as the users who submitted them.

FROM_WORKER = 1  # a task that was submitted at a node that has only the worker key
NON_ROOT_COMMAND = 2  # a command owned by a user other than root
ROOT_COMMAND = 4  # a command owned by root
UNVERIFIED_OWNER = 8  # a command whose owner is unverified, because it was submitted through a worker

_GUARDS = {
    FROM_WORKER: (ORIGIN_LABEL, "scheduler"),
    NON_ROOT_COMMAND: (COMMANDS_LABEL, "root"),
    ROOT_COMMAND: (SUBMITTERS_LABEL, "yes"),
    UNVERIFIED_OWNER: (SUBMITTERS_LABEL, "yes"),
}
REJECTION_REASONS = {
    FROM_WORKER: "runs only tasks submitted on a scheduler's machine, unless its [worker] task_user is set",
    NON_ROOT_COMMAND: "runs as root and accepts only commands of root, unless its [worker] task_user is set",
    ROOT_COMMAND: "runs commands as the user who submitted them, and none as root: submit as another user",
    UNVERIFIED_OWNER: (
        "runs commands as the user who submitted them, and trusts only schedulers to identify that user: "
        "submit with a token from `taskd token create` on a scheduler, or set [scheduler] trust_workers_about_users"
    ),
}


def task_kinds(type: str, owner: str, origin: str) -> int:
    """Return a task's privilege categories as a bit mask, for comparison with `rejected_kinds`.

    `origin` is the key role of the node at which the task was submitted.
    """
    is_from_worker = origin != "scheduler"
    kinds = FROM_WORKER if is_from_worker else 0
    if type in ("command", "python", "notify"):  # These types run as the same user as the submitter's own code.
        kinds |= ROOT_COMMAND if owner == "root" else NON_ROOT_COMMAND
        if is_from_worker:
            kinds |= UNVERIFIED_OWNER
    return kinds


def rejected_kinds(labels: Mapping[str, str], *, trusts_workers: bool = False) -> int:
    """Return the bit mask of task kinds that a worker with these labels rejects, to avoid privilege escalation.

    With `trusts_workers`, the submitter that a worker reports is trusted.
    """
    rejected = 0
    for kind, (label, value) in _GUARDS.items():
        if labels.get(label) == value:
            rejected |= kind
    if trusts_workers:
        rejected &= ~UNVERIFIED_OWNER
    return rejected


def privilege_guard_labels(*, holds_scheduler_key: bool, is_root: bool) -> dict[str, str]:
    """Return the labels that keep privilege-escalating tasks off a worker that runs tasks as the daemon's user.

    If it has the scheduler key, which tasks could read, it rejects tasks submitted through a worker. As root, it
    rejects other users' commands.
    """
    kinds_to_reject = (FROM_WORKER if holds_scheduler_key else 0) | (NON_ROOT_COMMAND if is_root else 0)
    return dict(guard for kind, guard in _GUARDS.items() if kind & kinds_to_reject)
