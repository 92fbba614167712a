"""Validates a submission and converts it to TaskSpecs.

One request can contain thousands of tasks, so unset fields must cost almost nothing. A simple handler task takes about
five microseconds here, and its params are never decoded.
"""

import re
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import decode, decode_item, is_batch, prefix_error_field, split_list
from taskd.api.ids import parse_client_id, parse_id
from taskd.api.parameters import parse_field
from taskd.api.restrictions import check_submission, with_restrictions
from taskd.api.service import ApiRequest, HandlerDefaults, ParamsCheck, Service
from taskd.api.submit.arrays import check_many_params
from taskd.api.submit.dependencies import check_shared_names, resolve_arrays_and_dependencies
from taskd.api.submit.files import (
    build_files_spec,
    build_submit_dir,
    file_constraints,
    software_constraints,
    validated_cwd,
)
from taskd.api.submit.names import check_name, parse_limits, validated_names
from taskd.api.submit.notifications import check_fits_one_commit
from taskd.core.events import NewTask
from taskd.core.tasks.constraints import (
    EXEC_LABEL,
    EXEC_OFF,
    FILES_LABEL,
    SOFTWARE_LABEL,
    is_label_key,
    parse,
    parse_submitted,
)
from taskd.core.tasks.size_limits import PARAMS_DEPTH_MAX, check_spec_size
from taskd.core.tasks.spec import (
    MILLI_PER_UNIT,
    NOTIFY,
    PARAMS_BYTES_MAX,
    RESUME_GRACE_S,
    SECRET_REFERENCE,
    SET_BY_WORKER,
    Backoff,
    HttpCall,
    Notification,
    TaskSpec,
    encode,
    to_milli_units,
)
from taskd.errors import InvalidRequest, TaskdError, TooLarge
from taskd.protocol.messages import Role
from taskd.schema.tasks import CONSTRAINTS_MAX, BackoffRequest, RetryRequest, Submission
from taskd.util.formats.json_depth import exceeds_depth
from taskd.util.formats.limits import DURATION_S_MAX
from taskd.util.formats.notify_address import check_address_syntax
from taskd.util.formats.sizes import parse_size_bytes
from taskd.util.formats.urls import is_http_url, redact_password
from taskd.util.formats.values import parse_duration_s, parse_time_utc, require_zone

ARGUMENT_BYTES_MAX = (128 << 10) - 1  # Linux's limit for a single argument or variable (MAX_ARG_STRLEN).
ARGUMENTS_BYTES_MAX = 1 << 20  # Command plus environment: half of Linux's default limit.
MEMORY_BYTES_MIN = 1 << 20  # A smaller number is probably missing its unit: Slurm counts in megabytes.
AT_S_MIN = 1e8  # The year 1973. A smaller number is a duration, or a date such as 20260301.

_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,254}")
_SECRET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_HEADER_NAME = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
_HEADER_VALUE = re.compile(r"[^\x00-\x08\x0a-\x1f\x7f]*")
# Headers that describe the connection rather than the request.
_CONNECTION_HEADERS = frozenset({"connection", "content-length", "expect", "te", "trailer", "transfer-encoding"})
_ATTEMPT_HEADERS = frozenset(
    f"x-taskd-{name}" for name in ("task-id", "attempt", "fence", "type", "owner", "timeout", "after")
)
_FORM_TYPES = ("application/x-www-form-urlencoded", "multipart/")
_METHODS_WITHOUT_BODY = frozenset({"GET", "DELETE"})
_NO_PARAMS = b"{}"

_BUILT_IN = frozenset({"command", "http", "python"})
_NO_DEFAULTS = HandlerDefaults()
_INTERACTIVE_DEFAULTS = HandlerDefaults(timeout_s=12 * 3600.0)  # Users forget shells and notebooks that hold a GPU.
_INTERACTIVE_CONSTRAINTS = (FILES_LABEL, f"{EXEC_LABEL}!={EXEC_OFF}")
_UNSET = msgspec.UNSET
_DEFAULT_SUBMISSION = Submission()
GRACE_S_MAX = 3600.0
_DEFAULT_BACKOFF_REQUEST = _DEFAULT_SUBMISSION.backoff
# Reuse the default objects of TaskSpec, because the encoder omits a field only if it is the very same object.
_DEFAULT_SPEC = TaskSpec(type="")
NO_TIME = _DEFAULT_SPEC.timeout_s
_GRACE_S = _DEFAULT_SPEC.grace_s
_BACKOFF = _DEFAULT_SPEC.backoff

_submission_decoder = msgspec.json.Decoder(Submission)


def validate_standalone(task: bytes, now_utc: float) -> None:
    """Run the checks on one task that do not need a cluster. Raises InvalidRequest, TooLarge."""
    spec = _validated_spec(decode(_submission_decoder, task), "", "scheduler", now_utc, _NO_DEFAULTS)
    check_spec_size(spec, encode(spec))


def with_retry_options(spec: TaskSpec, retry: RetryRequest) -> TaskSpec:
    """Return `spec` with the retry's memory, timeout and constraint overrides applied. Raises InvalidRequest."""
    if retry.memory is not _UNSET:
        others = {name: amount for name, amount in spec.resources.items() if name != "memory"}
        spec = replace(spec, resources=others | _resources(Submission(memory=retry.memory)))
    if retry.timeout is not _UNSET:
        timeout_s = _timeout_s(retry.timeout)
        spec = replace(spec, timeout_s=timeout_s, disables_timeout=not timeout_s)
    if retry.constraints:
        spec = _with_constraints(spec, _parse_constraints(retry.constraints))
    return spec


def _with_constraints(spec: TaskSpec, added: tuple[str, ...]) -> TaskSpec:
    """Return `spec` with constraints added, replacing any on the same labels. Raises InvalidRequest.

    Constraints that taskd derived from the task's files, software, terminal or port are always kept.
    """
    # A new constraint replaces existing ones on the same label: no machine satisfies both node=a and node=b.
    replaced_keys = {parse(text).key for text in added}
    implied = {*_INTERACTIVE_CONSTRAINTS, SOFTWARE_LABEL + spec.software}
    implied.update(file_constraints(spec.files) if spec.files is not None else ())
    kept = [text for text in spec.constraints if text in implied or parse(text).key not in replaced_keys]
    if len({*kept, *added} - implied) > CONSTRAINTS_MAX:
        raise InvalidRequest(f"a task can have at most {CONSTRAINTS_MAX} constraints", field="constraints")
    return replace(spec, constraints=tuple(dict.fromkeys([*kept, *added])))


async def build_new_tasks(
    request: ApiRequest, service: Service, task_id_for_index: Callable[[int], bytes], *, is_stored: bool = False
) -> list[NewTask]:
    """Validate and convert all tasks in a request.

    `task_id_for_index` generates the ID for the task at a given index, unless the client supplied one. `is_stored`
    marks the tasks of an existing schedule, which keep their meaning even if a name is ambiguous. Raises InvalidRequest
    or TooLarge, identifying the offending field.
    """
    validator = SubmissionValidator(is_batch(request.body), request, service, task_id_for_index)
    tasks = await service.time_slicer.map(validator.new_task, split_list(request.body))
    if validator.has_undeclared_type and await service.cluster.wait_for_offers():
        # Just after a failover, the tasks would otherwise miss their handler's defaults and params check.
        validator = SubmissionValidator(is_batch(request.body), request, service, task_id_for_index)
        tasks = await service.time_slicer.map(validator.new_task, split_list(request.body))
    check_fits_one_commit(tasks)
    if validator.linked:
        await resolve_arrays_and_dependencies(tasks, validator.linked, validator.client_ids, request, service)
        if not is_stored:
            await check_shared_names(tasks, validator.linked, service)
    return tasks


class SubmissionValidator:
    """Validates the tasks of one submission, in order."""

    def __init__(
        self, is_batch: bool, request: ApiRequest, service: Service, task_id_for_index: Callable[[int], bytes]
    ) -> None:
        self._is_batch = is_batch
        self._owner = request.caller.user
        self._is_admin = request.caller.is_admin
        self._caller = with_restrictions(request.caller, service)  # A schedule's run has not passed `dispatch`.
        self._origin = request.origin
        self._service = service
        self._task_id_for_index = task_id_for_index
        self._now_utc = service.node.now_utc()
        self._index = 0
        self.client_ids: dict[bytes, int] = {}
        self.linked: dict[int, tuple[Submission, ParamsCheck | None]] = {}  # arrays and tasks with `after`, by index
        self._handlers: dict[str, tuple[HandlerDefaults, ParamsCheck | None]] = dict.fromkeys(
            _BUILT_IN, (_NO_DEFAULTS, None)
        )

    @property
    def has_undeclared_type(self) -> bool:
        """Whether any task seen so far has a type whose defaults are unknown to the leader."""
        return not all(defaults.is_declared for defaults, _ in self._handlers.values())

    def new_task(self, raw_task: msgspec.Raw) -> NewTask:
        """Validate and convert the next task. Raises InvalidRequest, TooLarge."""
        try:
            task = self._new_task(self._decode(raw_task))
        except TaskdError as error:
            if self._is_batch:
                prefix_error_field(error, self._index)
            raise
        self._index += 1
        return task

    def _decode(self, raw_task: msgspec.Raw) -> Submission:
        """Decode one task, adding a hint for the commonly mistaken field names `command` and `cmd`."""
        try:
            return (
                decode_item(_submission_decoder, raw_task) if self._is_batch else decode(_submission_decoder, raw_task)
            )
        except InvalidRequest as error:
            if error.field not in ("command", "cmd"):
                raise
            advice = "pass the command as a list of arguments in `argv`, or as one line in `shell`"
            raise InvalidRequest(error.problem, field=error.field, advice=advice) from None

    def _new_task(self, submission: Submission) -> NewTask:
        """Validate one task, apply its handler's defaults, and assign its ID.

        Arrays and tasks with `after` are also recorded in `linked`, to be completed later.
        """
        service = self._service
        now_utc = self._now_utc
        if self._caller.allowlists:
            check_submission(self._caller, submission)
        handler = self._handlers.get(submission.type)
        if handler is None:
            if submission.type == NOTIFY:
                raise InvalidRequest("this task type is reserved: set `notify` in another task instead", field="type")
            handler = self._handlers[submission.type] = service.cluster.handler(submission.type)
        defaults, check_params = handler
        is_handler = submission.type not in _BUILT_IN
        changes_process = submission.env or submission.cwd
        if is_handler and changes_process and not self._is_admin:
            # A variable such as BASH_ENV would run the submitter's code with access to the handlers' secrets.
            problem = "only administrators may change a handler's environment or working directory: use a parameter"
            raise InvalidRequest(problem, field="env" if submission.env else "cwd")
        spec = _validated_spec(submission, self._owner, self._origin, now_utc, defaults)
        if submission.after or submission.array is not None:
            self.linked[self._index] = submission, check_params
        if submission.many:
            if not is_handler:
                raise InvalidRequest("only handler tasks support this field", field="many")
            calls = check_many_params(submission, check_params)
            if calls > 1 and spec.timeout_s and submission.timeout is _UNSET:  # A handler's timeout is for one call.
                spec = replace(spec, timeout_s=min(calls * spec.timeout_s, DURATION_S_MAX))
        elif check_params is not None and submission.array is None:
            check_params(spec.params)
        if submission.id:
            task_id = parse_client_id(submission.id, now_utc, "id")
            first_index = self.client_ids.setdefault(task_id, self._index)
            if first_index != self._index:
                raise InvalidRequest(f"the task at [{first_index}] has the same ID", field="id")
        else:
            task_id = self._task_id_for_index(self._index)
        spec_bytes = encode(spec)
        check_spec_size(spec, spec_bytes)
        return NewTask(task_id, spec, spec_bytes)


def _validated_spec(task: Submission, owner: str, origin: Role, now_utc: float, defaults: HandlerDefaults) -> TaskSpec:
    """Validate a submission, fill in defaults, and return its TaskSpec. Raises InvalidRequest, TooLarge.

    For speed, each field's helper is called only if that field is set.
    """
    task_type = task.type
    params = b""
    http = None
    if task_type == "command":
        _check_command(task)
    else:
        if task.argv or task.shell:
            bad_field = "argv" if task.argv else "shell"
            raise InvalidRequest(f"a task of type {task_type!r} has no command; use type `command`", field=bad_field)
        params = bytes(task.params) or _NO_PARAMS
        if len(params) > PARAMS_BYTES_MAX:
            raise TooLarge(
                f"params are too large: {len(params)} bytes (the limit is {PARAMS_BYTES_MAX})", field="params"
            )
        if exceeds_depth(params, PARAMS_DEPTH_MAX):
            text = f"params may have at most {PARAMS_DEPTH_MAX} levels of lists and objects"
            raise InvalidRequest(text, field="params")
        if task_type == "http":
            http = _validated_http_call(task)
            if http.method in _METHODS_WITHOUT_BODY:
                params = b""
        elif task.http is not None:
            raise InvalidRequest("only a task of type `http` supports this field", field="http")

    if task_type not in validated_names:
        check_name(task_type, "type")
    queue = defaults.queue if task.queue is _UNSET else task.queue
    if queue not in validated_names:
        check_name(queue, "queue")
    earliest_utc = _not_before_utc(task, now_utc) if task.delay or task.at else NO_TIME

    gets_files = task.send or task.input_file or task.data or task.project or task.after_files
    has_per_task_files = task.send_each or task.per_task_archives
    returns_files = task.fetch or task.resume
    files = None
    if gets_files or has_per_task_files or returns_files:
        files = build_files_spec(task)

    constraints = task.constraints if files is None else (*task.constraints, *file_constraints(files))
    if task.input or task.software:
        constraints += software_constraints(task)
    if task.terminal or task.port:
        _check_interactive(task)
        constraints += _INTERACTIVE_CONSTRAINTS
        defaults = _INTERACTIVE_DEFAULTS
    on_lost = task.on_lost
    if on_lost is _UNSET:
        on_lost = "fail" if task.terminal or task.port else "retry"

    has_resources = task.cpus or task.memory or task.gpus or task.resources or task.exclusive
    if task.name and not task.name.isprintable():
        raise _unprintable_error("name")
    timeout_s = (defaults.timeout_s or NO_TIME) if task.timeout is _UNSET else _timeout_s(task.timeout)
    has_default_grace = task.grace is None and not task.resume
    default_backoff = defaults.backoff or _BACKOFF
    return TaskSpec(
        type=task_type,
        name=task.name,
        queue=queue,
        priority=task.priority,
        owner=owner,
        origin=origin,
        submitted_s=now_utc,
        argv=task.argv,
        shell=task.shell,
        http=http,
        params=params,
        many=task.many,
        env=_validated_env(task) if task.env else task.env,
        secrets=_validated_secrets(task) if task.secrets else task.secrets,
        cwd=validated_cwd(task, files) if task.cwd else "",
        submit_dir=build_submit_dir(task, task.submit_dir) if task.submit_dir is not None else None,
        umask=task.umask if task_type in ("command", "python") else None,
        files=files,
        input=task.input,
        software=task.software,
        terminal=task.terminal,
        port=task.port,
        resources=_resources(task) if has_resources else {},
        exclusive=task.exclusive,
        constraints=_parse_constraints(constraints) if constraints else (),
        limits=parse_limits(task.limits, owner) if task.limits else {},
        not_before_utc=NO_TIME if task.delay and task.after else earliest_utc,
        delay_s=_parse_seconds(task.delay, "delay") if task.delay and task.after else NO_TIME,
        deadline_utc=_deadline_utc(task, now_utc, earliest_utc) if task.deadline else NO_TIME,
        timeout_s=timeout_s,
        disables_timeout=task.timeout is not _UNSET and not timeout_s,
        grace_s=_GRACE_S if has_default_grace else _grace_s(task),
        retries=(defaults.retries or 0) if task.retries is _UNSET else task.retries,
        inherits_retries=task.retries is _UNSET and defaults.retries is None,
        backoff=default_backoff if task.backoff is _DEFAULT_BACKOFF_REQUEST else _backoff(task.backoff),
        on_lost=on_lost,
        labels=_validated_labels(task) if task.labels else task.labels,
        parent=_parse_parent_id(task.parent) if task.parent else b"",
        notify=_notification(task) if task.notify or task.notify_on != "end" else None,
    )


def _notification(task: Submission) -> Notification:
    """Validate `notify` and `notify_on`, and return the notification settings. Raises InvalidRequest."""
    if not task.notify:
        raise InvalidRequest("this field requires an address in `notify`", field="notify_on")
    try:
        check_address_syntax(task.notify)
    except ValueError as error:
        raise InvalidRequest(str(error), field="notify") from None
    return Notification(task.notify, only_failures=task.notify_on == "failure")


def _parse_parent_id(text: str) -> bytes:
    parent = parse_id(text)
    if parent is None:
        raise InvalidRequest(f"{text!r} is not a full task ID", field="parent")
    return parent


# -- What to run -------------------------------------------------------------------------------------------------------


def _check_interactive(task: Submission) -> None:
    """Raise InvalidRequest unless a task with `terminal` or `port` is a single command without retries."""
    field = "terminal" if task.terminal else "port"
    if task.type != "command" or task.array is not None:
        raise InvalidRequest("only a single command supports this field", field=field)
    if task.on_lost == "retry" or task.retries not in (_UNSET, 0):
        bad_field = "on_lost" if task.on_lost == "retry" else "retries"
        raise InvalidRequest(
            f"a command with a {field} runs only once and cannot be retried automatically", field=bad_field
        )


def _check_command(task: Submission) -> None:
    """Require exactly one of `argv` and `shell`, valid for exec(), and no fields of other task types."""
    argv = task.argv
    shell = task.shell
    if not argv and not shell:
        raise InvalidRequest("a task needs `argv`, `shell`, `http`, or the `type` of a handler", field="argv")
    if argv and shell:
        raise InvalidRequest("specify either `argv` or `shell`, not both", field="shell")
    if task.http is not None:
        raise InvalidRequest("only a task of type `http` supports this field", field="http")
    if bytes(task.params):
        raise InvalidRequest("a command takes no params; use `argv` or `env`", field="params")
    if argv and not argv[0]:
        raise InvalidRequest("the program name is empty", field="argv[0]")
    field = "argv" if argv else "shell"
    _check_strings(argv or (shell,), field, ARGUMENTS_BYTES_MAX - _env_size_bytes(task))


def _check_strings(strings: tuple[str, ...], field: str, bytes_max: int) -> None:
    """Validate a command's arguments against what exec() accepts: no NUL characters, and the size limits."""
    joined = "\0".join(strings)
    if joined.count("\0") >= len(strings):
        raise InvalidRequest("a NUL character cannot be passed to a program", field=field)
    size = len(joined.encode())
    if size > bytes_max:
        raise TooLarge(f"the command and environment together exceed {ARGUMENTS_BYTES_MAX} bytes", field=field)
    if size > ARGUMENT_BYTES_MAX:
        longest = max(len(string.encode()) for string in strings)
        if longest > ARGUMENT_BYTES_MAX:
            raise TooLarge(f"an argument is too long: {longest} bytes (the limit is {ARGUMENT_BYTES_MAX})", field=field)


def _env_size_bytes(task: Submission) -> int:
    """Return the environment's size as the kernel counts it, including "=" and a NUL per variable."""
    return sum(len(name.encode()) + len(value.encode()) + 2 for name, value in task.env.items())


def _validated_env(task: Submission) -> dict[str, str]:
    for name, value in task.env.items():
        if not name or "=" in name or "\0" in name:
            raise InvalidRequest(f"{name!r} is not a valid environment variable name", field="env")
        if SET_BY_WORKER.match(name):
            raise InvalidRequest(
                "this variable is reserved, because the worker sets it: choose another name", field=f"env.{name}"
            )
        if "\0" in value:
            raise InvalidRequest("a NUL character cannot be passed to a program", field=f"env.{name}")
        if len(name.encode()) + len(value.encode()) + 1 > ARGUMENT_BYTES_MAX:
            raise TooLarge(f"a variable is limited to {ARGUMENT_BYTES_MAX} bytes", field=f"env.{name}")
    if _env_size_bytes(task) > ARGUMENTS_BYTES_MAX:
        raise TooLarge(f"the environment exceeds {ARGUMENTS_BYTES_MAX} bytes", field="env")
    return task.env


def _validated_secrets(task: Submission) -> dict[str, str]:
    """Validate and return a task's mapping of environment variables to secret names. Raises InvalidRequest."""
    for variable, name in task.secrets.items():
        if _VARIABLE.fullmatch(variable) is None or variable in task.env or variable.startswith("TASKD_"):
            problem = "is set in `env` too" if variable in task.env else "is not a valid variable name for a secret"
            raise InvalidRequest(f"{variable!r} {problem}", field="secrets")
        if _SECRET.fullmatch(name) is None:
            problem = "is not a valid secret name: use letters, digits, dots, hyphens and underscores"
            raise InvalidRequest(f"{name!r} {problem}", field=f"secrets.{variable}")
    return task.secrets


def _validated_http_call(task: Submission) -> HttpCall:
    """Validate a submission of type `http`, and return the request that it should send. Raises InvalidRequest."""
    target = task.http
    if target is None:
        raise InvalidRequest("a task of type `http` requires this field, with at least a `url`", field="http")
    if task.env or task.cwd:
        raise InvalidRequest(
            "an http task does not run a program, so this field does not apply", field="env" if task.env else "cwd"
        )
    if not is_http_url(target.url):
        raise InvalidRequest(f"{redact_password(target.url)!r} is not a valid HTTP URL", field="http.url")
    if target.method in _METHODS_WITHOUT_BODY and bytes(task.params):
        raise InvalidRequest(f"a {target.method} request has no body, so it cannot have params", field="params")
    if target.headers:
        _check_headers(target.headers, task)
    used_secrets = {secret for value in target.headers.values() for secret in SECRET_REFERENCE.findall(value)}
    if unused := sorted(task.secrets.keys() - used_secrets):
        message = f"this secret is unused: reference it as ${{{unused[0]}}} in a header"
        raise InvalidRequest(message, field=f"secrets.{unused[0]}")
    return HttpCall(target.url, target.method, target.headers, target.expect_status)


def _check_headers(headers: dict[str, str], task: Submission) -> None:
    """Raise InvalidRequest for a header that is malformed, reserved or repeated, or that references an unknown
    secret.
    """
    spellings: dict[str, str] = {}
    for name, value in headers.items():
        if _HEADER_NAME.fullmatch(name) is None:
            raise InvalidRequest(f"{name!r} is not a valid header name", field="http.headers")
        if name.lower() in _CONNECTION_HEADERS | _ATTEMPT_HEADERS:
            raise InvalidRequest("this header is reserved: taskd itself sets it", field=f"http.headers.{name}")
        if (first := spellings.setdefault(name.lower(), name)) != name:
            raise InvalidRequest(f"duplicate of header {first}: combine the values", field=f"http.headers.{name}")
        if name.lower() == "content-type" and value.strip().lower().startswith(_FORM_TYPES):
            message = "the body is always JSON. To send a form, run curl as a command"
            raise InvalidRequest(message, field=f"http.headers.{name}")
        if _HEADER_VALUE.fullmatch(value) is None:
            raise InvalidRequest("a header value must be one line of printable text", field=f"http.headers.{name}")
        if unknown := [secret for secret in SECRET_REFERENCE.findall(value) if secret not in task.secrets]:
            message = (
                f"${{{unknown[0]}}} refers to a secret that the task does not have: add --secret {unknown[0]}=NAME"
            )
            raise InvalidRequest(message, field=f"http.headers.{name}")


# -- Placement ---------------------------------------------------------------------------------------------------------


def _resources(task: Submission) -> dict[str, int]:
    """Return the resources that a task reserves, by name, in milli-units. Raises InvalidRequest."""
    resources: dict[str, int] = {}
    if task.cpus or task.exclusive:
        resources["cpus"] = _milli_units(task.cpus or 1, "cpus")
    if task.memory:
        size = task.memory if isinstance(task.memory, int) else parse_field(parse_size_bytes, task.memory, "memory")
        if 0 < size < MEMORY_BYTES_MIN:
            raise InvalidRequest(
                f"{size} bytes is too little for any program; for megabytes use {size}M", field="memory"
            )
        if size:
            resources["memory"] = size * MILLI_PER_UNIT
    if task.gpus:
        resources["gpus"] = _milli_units(task.gpus, "gpus")
        if task.gpus > 1 and resources["gpus"] % MILLI_PER_UNIT:
            raise InvalidRequest("the GPU count must be an integer, or a fraction below 1", field="gpus")
    for name, amount in task.resources.items():
        if name in ("cpus", "memory", "gpus"):
            raise InvalidRequest(f"use the top-level `{name}` field instead", field=f"resources.{name}")
        if not is_label_key(name):
            raise InvalidRequest(f"{name!r} is not a valid resource name", field="resources")
        if amount:
            resources[name] = _milli_units(amount, f"resources.{name}")
    return resources


def _milli_units(amount: float, field: str) -> int:
    milli_units = to_milli_units(amount)
    if not milli_units:
        raise InvalidRequest("the minimum amount is 0.001", field=field)
    return milli_units


def _parse_constraints(texts: tuple[str, ...]) -> tuple[str, ...]:
    """Validate constraints and return them in normalized form. Raises InvalidRequest."""
    return tuple(parse_field(parse_submitted, text, f"constraints[{index}]").text for index, text in enumerate(texts))


# -- Timing ------------------------------------------------------------------------------------------------------------


def _parse_seconds(value: float | str, field: str) -> float:
    """Convert a number or a string such as "1h30m" to seconds. NO_TIME is the zero that the encoder omits."""
    return (parse_field(parse_duration_s, value, field) or NO_TIME) if isinstance(value, str) else value


def _grace_s(task: Submission) -> float:
    """Return how long a task may take to stop before it is killed. The default is longer with `resume`."""
    if task.grace is None:
        return RESUME_GRACE_S if task.resume else _GRACE_S
    grace_s = _parse_seconds(task.grace, "grace")
    if grace_s > GRACE_S_MAX:
        raise InvalidRequest(
            "must be at most 1h, because other tasks may be waiting for this one to stop", field="grace"
        )
    return grace_s


def _not_before_utc(task: Submission, now_utc: float) -> float:
    """Return a task's earliest start time from its `delay` or `at`, or NO_TIME if it may start immediately."""
    if not task.at:
        delay_s = _parse_seconds(task.delay, "delay")
        return now_utc + delay_s if delay_s else NO_TIME
    if task.delay:
        raise InvalidRequest("specify either `delay` or `at`, not both", field="at")
    if not isinstance(task.at, str):
        if task.at < AT_S_MIN:
            problem = "a number is read as seconds since 1970; pass a date as a string, or a duration as `delay`"
            raise InvalidRequest(problem, field="at")
        return task.at
    parse_field(require_zone, task.at, "at")
    return parse_field(lambda text: parse_time_utc(text, now_utc), task.at, "at")


def _deadline_utc(task: Submission, now_utc: float, not_before_utc: float) -> float:
    """Return the time by which a task must have started, or NO_TIME if it has no deadline."""
    within_s = _parse_seconds(task.deadline, "deadline")
    if not within_s:
        return NO_TIME
    if now_utc + within_s <= not_before_utc:
        raise InvalidRequest("the deadline is before the task's earliest start time", field="deadline")
    return now_utc + within_s


def _timeout_s(timeout: float | str) -> float:
    return _parse_seconds(timeout, "timeout") if timeout else NO_TIME


def _backoff(backoff: BackoffRequest) -> Backoff:
    initial_s = _parse_seconds(backoff.initial, "backoff.initial")
    max_s = max(initial_s, _BACKOFF.max_s) if backoff.max is None else _parse_seconds(backoff.max, "backoff.max")
    if max_s < initial_s:
        raise InvalidRequest(f"must be at least `initial`, which is {initial_s:g} s", field="backoff.max")
    return Backoff(initial_s, backoff.factor, max_s, backoff.jitter)


# -- Labels ------------------------------------------------------------------------------------------------------------


def _validated_labels(task: Submission) -> dict[str, str]:
    """Return the task's labels. Raises InvalidRequest for an invalid name or an unprintable value."""
    for name, value in task.labels.items():
        if not is_label_key(name):
            raise InvalidRequest(f"{name!r} is not a valid label name: use letters, digits and ._/-", field="labels")
        if not value.isprintable():
            raise _unprintable_error(f"labels.{name}")
    return task.labels


def _unprintable_error(field: str) -> InvalidRequest:
    return InvalidRequest("use printable characters, on one line", field=field)
