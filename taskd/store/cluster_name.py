"""Prevents one cluster's state from being used under another cluster's name.

Each role's directory has a file with the cluster name, so the name follows the directory if it is moved or copied.

Without this check, a standby started once with `--cluster test` would lead with the real tasks, and later merge the
test's changes into the real cluster. A directory per name would be no better: after a typo, a scheduler would start
empty. The state is not tied to the key, because a lost key must be replaceable.
"""

import os
import shlex
from itertools import count
from pathlib import Path
from typing import get_args

from taskd.errors import ConfigError
from taskd.protocol.messages import Role
from taskd.util.system import paths
from taskd.util.system.private_files import save_private

FILE_NAME = "cluster-name"


class ClusterMismatchError(ConfigError):
    """The state belongs to a different cluster."""


def check_cluster_name(state_dir: Path, cluster: str) -> None:
    """Raise ClusterMismatchError if any role's directory belongs to another cluster."""
    state_dir = state_dir.absolute()
    recorded = {state_dir / role: recorded_cluster(state_dir / role) for role in get_args(Role)}
    mismatched = [directory for directory, name in recorded.items() if name not in (None, cluster)]
    if not mismatched:
        return
    owner = recorded[mismatched[0]]
    sudo = ["sudo"] if state_dir == Path(paths.SYSTEM.state) else []
    move_command = " && ".join(
        shlex.join([*sudo, "mv", str(directory), _unused_path(directory)]) for directory in mismatched
    )
    remove_command = shlex.join([*sudo, "rm", *(str(directory / FILE_NAME) for directory in mismatched)])
    raise ClusterMismatchError(
        f"the state in {state_dir} belongs to the cluster {owner!r}, not to {cluster!r}",
        field="node.cluster",
        advice=f"to stay in {owner!r}, specify that name in --cluster, TASKD_NODE_CLUSTER or [node] cluster.\n"
        f"To run {cluster!r} as well, pass a different --state-dir to `taskd start`.\n"
        f"To move this machine to {cluster!r} without its tasks, results and schedules, "
        f"stop its daemons, run this, and try again:\n  {move_command}\n"
        "To rename the whole cluster and keep everything, stop the daemons of all its machines, "
        f"run this, and try again:\n  {remove_command}",
    )


def recorded_cluster(directory: Path) -> str | None:
    """Return the cluster name recorded in a role's directory, or None if it is missing or unreadable."""
    path = directory / FILE_NAME
    if not os.path.isfile(path):
        return None
    try:
        return path.read_text(errors="replace").strip() or None
    except OSError:
        return None


def record_cluster(directory: Path, cluster: str) -> None:
    """Record which cluster a role's state directory belongs to, for `check_cluster_name`. Raises ConfigError."""
    save_private(directory / FILE_NAME, cluster, force=True)


def _unused_path(directory: Path) -> str:
    """Return an unused path to suggest moving this directory to."""
    names = (f"{directory}.other-cluster-{number}" for number in count(1))
    return next(name for name in names if not os.path.lexists(name))
