"""A task on its way from the user's options to a request. `taskd submit` loads this, so it imports little."""

# No `from __future__ import annotations` here: NamedTuple would compile each annotation at every start.
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Self, TypedDict

from taskd.client.request import Json, words_of

# The fields of a draft that are not sent as they are. The contents of `archives` replace them.
_LOCAL_FIELDS = ("project", "send", "data", "input", "archives")


class HttpField(TypedDict, total=False):
    """The field `http` of a task. `HttpTarget` in schema/tasks.py describes it."""

    url: str
    method: str
    headers: Mapping[str, str]


class ArrayField(TypedDict, total=False):
    """The field `array` of a task. `ArrayRequest` in schema/tasks.py describes it."""

    numbers: str
    names: Sequence[str]
    items: Sequence[object]
    packed: Sequence[str]
    max_concurrent: int
    max_failures: int


class TaskDraft(NamedTuple):
    """A task that is not submitted yet. Each step returns a more complete copy, and `to_json` is the last step.

    The fields have the names of the API; see `Submission` in schema/tasks.py. That class is not used here, because it
    needs msgspec, which is slow to import. None means "not given": the daemon knows the defaults.

    The daemon also validates the values. So a value from a TOML file or from a Python program can have a wrong type
    here, and is passed on as the user wrote it.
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

    # Files and variables. `send`, `data` and `input` are paths on this machine.
    project: bool | None = None
    send: Sequence[str] | None = None
    data: Sequence[str] | None = None
    fetch: Sequence[str] | None = None
    input: str | None = None
    cwd: str | None = None
    env: Mapping[str, str] | None = None
    secrets: Mapping[str, str] | None = None

    # Where
    cpus: float | None = None
    memory: int | str | None = None
    gpus: float | None = None
    resources: Mapping[str, float] | None = None
    exclusive: bool | None = None
    software: str | None = None
    constraints: Sequence[str] | None = None

    # When
    after: Sequence[str] | None = None
    after_files: bool | None = None
    queue: str | None = None
    limits: Sequence[str] | None = None
    priority: int | None = None
    delay: float | str | None = None
    at: float | str | None = None
    deadline: float | str | None = None

    # When it fails
    timeout: float | str | None = None
    grace: float | str | None = None
    retries: int | None = None
    resume: bool | None = None
    backoff: Mapping[str, float | str] | None = None
    on_lost: str | None = None

    # To find it again
    name: str | None = None
    labels: Mapping[str, str] | None = None
    notify: bool | str | None = None  # True until the user's address replaces it

    # Inherited from the process that submits
    submit_dir: Mapping[str, object] | None = None
    umask: int | None = None
    parent: str | None = None

    array: ArrayField | None = None
    archives: Mapping[str, object] | None = None  # the fields of the API for the packed files and input

    @classmethod
    def from_options(cls, options: Mapping[str, Any]) -> Self:
        """Make a draft from a Python client's options, to use code of the command line. Other keys are ignored."""
        return cls(**{name: value for name, value in options.items() if name in cls._fields})

    @property
    def words(self) -> list[str]:
        """The words of the command; empty if the task has no command."""
        command = self.argv or self.shell
        return words_of(command) if isinstance(command, str | list | tuple) else []

    @property
    def fetch_patterns(self) -> list[str]:
        """The patterns of `fetch` as texts; empty without that option."""
        return [str(pattern) for pattern in self.fetch or ()]

    @property
    def has_files(self) -> bool:
        """Whether the task sends or returns files. Its standard input does not count."""
        sends_files = bool(self.project or self.send or self.data)
        return sends_files or isinstance(self.fetch, list | tuple)

    def to_json(self) -> Json:
        """The task as the API takes it. If it has files or an input, `archives` must be set before."""
        given = {name: value for name, value in self._asdict().items() if value is not None}
        for name in _LOCAL_FIELDS:
            given.pop(name, None)
        given.update(self.archives or {})
        return given
