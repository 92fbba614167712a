"""What an installation is to do, for the system service and for a user's."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from taskd.transport.keyring import Keys


@dataclass(frozen=True)
class InstallRequest:
    """The options of `taskd install`.

    Attributes:
        roles: The roles that start with the machine.
        program: The command that starts taskd.
        is_now: Whether to start the roles at once too.
        keys: The cluster key to store. None keeps the key that is there.
        settings: Values to write into the settings, by `section.key`.
    """

    roles: Sequence[str]
    program: Sequence[str]
    is_now: bool = False
    keys: Keys | None = None
    settings: Mapping[str, object] = field(default_factory=dict)
