"""Holds a task while it is built from the user's options. Keep imports light: `taskd submit` loads this module."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Self, TypedDict

from taskd.client.request import Json, split_command

# Draft fields that are not sent to the daemon. The contents of `archives` replace them.
_LOCAL_FIELDS = ("project", "send", "data", "input", "archives")


class HttpField(TypedDict, total=False):
    """A task's `http` field. See `HttpTarget` in schema/tasks.py."""

    url: str
    method: str
    headers: Mapping[str, str]


class ArrayField(TypedDict, total=False):
    """A task's `array` field. See `ArrayRequest` in schema/tasks.py."""

    numbers: str
    names: Sequence[str]
    items: Sequence[object]
    packed: Sequence[str]
    max_concurrent: int
    max_failures: int


class TaskDraft(NamedTuple):
    """A task that has not been submitted yet. Each build step returns a more complete copy; `to_json` comes last.

    Field names match the API; see `Submission` in schema/tasks.py. That class is not used here because msgspec is slow
    to import. None means "not specified", in which case the daemon applies its default.

    Validation is also left to the daemon, so a value from a TOML file or a Python caller may have the wrong type here.
    It is passed through unchanged.
    """

    id: str | None = None

    # What to run
    params: object = None
    argv: Sequence[str] | None = None
    shell: str | None = None
    type: str | None = None
    http: HttpField | None = None
    terminal: bool | None = None
    port: bool | None = None

    # Files and environment. `send`, `data` and `input` are local paths.
    project: bool | None = None
    send: Sequence[str] | None = None
    data: Sequence[str] | None = None
    fetch: Sequence[str] | None = None
    input: str | None = None
    cwd: str | None = None
    env: Mapping[str, str] | None = None
    secrets: Mapping[str, str] | None = None

    # Placement
    cpus: float | None = None
    memory: int | str | None = None
    gpus: float | None = None
    resources: Mapping[str, float] | None = None
    exclusive: bool | None = None
    software: str | None = None
    constraints: Sequence[str] | None = None

    # Scheduling
    after: Sequence[str] | None = None
    after_files: bool | None = None
    queue: str | None = None
    limits: Sequence[str] | None = None
    priority: int | None = None
    delay: float | str | None = None
    at: float | str | None = None
    deadline: float | str | None = None

    # Failure handling
    timeout: float | str | None = None
    grace: float | str | None = None
    retries: int | None = None
    resume: bool | None = None
    backoff: Mapping[str, float | str] | None = None
    on_lost: str | None = None

    # Metadata
    name: str | None = None
    labels: Mapping[str, str] | None = None
    notify: bool | str | None = None  # True is later replaced by the user's address

    # Inherited from the submitting process
    submit_dir: Mapping[str, object] | None = None
    umask: int | None = None
    parent: str | None = None

    array: ArrayField | None = None
    archives: Mapping[str, object] | None = None  # the API fields for the packed files and input

    @classmethod
    def from_options(cls, options: Mapping[str, Any]) -> Self:
        """Create a draft from a Python client's options, so that CLI code can be reused. Unknown keys are ignored."""
        return cls(**{name: value for name, value in options.items() if name in cls._fields})

    @property
    def command_args(self) -> list[str]:
        """The command split into arguments; empty if the task has no command."""
        command = self.argv or self.shell
        return split_command(command) if isinstance(command, str | list | tuple) else []

    @property
    def fetch_patterns(self) -> list[str]:
        return [str(pattern) for pattern in self.fetch or ()]

    @property
    def has_files(self) -> bool:
        """Whether the task sends or returns files. Its standard input does not count."""
        sends_files = bool(self.project or self.send or self.data)
        return sends_files or isinstance(self.fetch, list | tuple)

    def to_json(self) -> Json:
        """Return the task in API format. If it has files or input, `archives` must be set first."""
        fields = {name: value for name, value in self._asdict().items() if value is not None}
        for name in _LOCAL_FIELDS:
            fields.pop(name, None)
        fields.update(self.archives or {})
        return fields
