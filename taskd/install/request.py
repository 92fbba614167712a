"""The parameters of an install, for both the system service and a user service."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from taskd.transport.keyring import Keys


@dataclass(frozen=True)
class InstallRequest:
    """The options of `taskd install`.

    Attributes:
        roles: The roles to enable at boot.
        program: The command that starts taskd.
        is_now: Whether to also start the roles immediately.
        keys: The cluster key to store. None keeps the existing key.
        settings: Values to write into the settings, by `section.key`.
    """

    roles: Sequence[str]
    program: Sequence[str]
    is_now: bool = False
    keys: Keys | None = None
    settings: Mapping[str, object] = field(default_factory=dict)
