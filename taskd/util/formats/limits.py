"""Limits shared by clients and daemons. Clients check them to give better errors or to split their work."""

# -- Requests ----------------------------------------------------------------------------------------------------------

BODY_BYTES_MAX = 16 << 20
IDS_MAX = 100_000  # Task IDs per request.
PAGE_TASKS_MAX = 1000
WAIT_S_MAX = 86_400.0  # The longest wait in one request. Longer waits take several requests.

# -- Tasks -------------------------------------------------------------------------------------------------------------

PRIORITY_MAX = 1_000_000
RETRIES_MAX = 10_000
DURATION_S_MAX = 10 * 366 * 86_400  # Ten years. Longer values are typos.
# UTC seconds until the year 5138. NaN or a far-off time would crash the code that formats it as a date.
TIMESTAMP_MAX = 1e11
AMOUNT_MAX = 1_000_000  # of a resource
LIMIT_MAX = 1_000_000  # The highest allowed value for a concurrency limit.
DEPENDENCIES_MAX = 1000
CONCURRENCY_MAX = 1000  # Concurrent handler calls per process.
SIGNAL_MAX = 64
INPUT_BYTES_MAX = 1 << 20  # Larger input is sent as a file, so that the leader does not keep it in memory.
ARCHIVE_NAME_PATTERN = "[0-9a-f]{64}"  # SHA-256

# -- Arrays ------------------------------------------------------------------------------------------------------------

ARRAY_TASKS_MAX = 1_000_000
ITEMS_BYTES_MAX = 8 << 20  # The compressed items of one array.
ARRAY_CONCURRENCY_MAX = 10_000
KEPT_PER_WORKER_MAX = 10_000  # A worker keeps this many directories of finished commands, and as many long outputs.

# -- Handlers ----------------------------------------------------------------------------------------------------------

BUILT_IN_TYPES = ("command", "http", "notify", "python")  # Handlers and services cannot have these types.
# A planned stop waits this long for service, HTTP and handler calls, or `stop_grace_s` if that is longer.
STOP_CALL_WAIT_S = 600.0
UNAWAITED_TYPES = ("command", "notify", "python")  # It does not wait that long for these. They may run for days.
HANDLER_ENTRY_POINTS = "taskd.handlers"  # the entry point group through which installed packages provide handlers
ARCHITECTURE_PATTERN = "[a-z0-9_]{1,20}"  # as `uname -m` prints it

SERVICES_MAX = 256  # Per worker, counted separately for its settings and its registrations.
SERVICE_TYPES_MAX = 1000  # Per service, and across all registrations on one worker.
SERVICE_CONCURRENCY_MAX = 2000  # No worker has more slots.
TYPE_PATTERNS_MAX = 64  # Per restricted user.

METRICS_MAX = 32  # per command, excluding its epoch and step
METRIC_NAME_CHARS_MAX = 60
CURVE_POINTS_MAX = 1000
