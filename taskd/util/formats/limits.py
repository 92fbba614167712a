"""The bounds that clients and daemons both know. A client checks them to give a better error, or to split its work."""

# -- Requests ----------------------------------------------------------------------------------------------------------

BODY_BYTES_MAX = 16 << 20
IDS_MAX = 100_000  # Task ids in one request.
PAGE_TASKS_MAX = 1000
WAIT_S_MAX = 86_400.0  # The longest wait in one request. Longer waits take several requests.

# -- Tasks -------------------------------------------------------------------------------------------------------------

PRIORITY_MAX = 1_000_000
RETRIES_MAX = 10_000
DURATION_S_MAX = 10 * 366 * 86_400  # Ten years. Longer values are typing errors.
# UTC seconds until the year 5138. NaN or a far-off time would crash the code that formats it as a date.
MOMENT_MAX = 1e11
AMOUNT_MAX = 1_000_000  # of a resource
LIMIT_MAX = 1_000_000  # The highest value of a limit on the tasks that run at the same time.
DEPENDENCIES_MAX = 1000
CONCURRENCY_MAX = 1000  # Calls of a handler that one process makes at the same time.
SIGNAL_MAX = 64
INPUT_BYTES_MAX = 1 << 20  # A larger input is a file, so that the leader does not have to keep it in memory.
ARCHIVE_NAME_PATTERN = "[0-9a-f]{64}"  # SHA-256

# -- Arrays ------------------------------------------------------------------------------------------------------------

ENTRIES_MAX = 1_000_000
ITEMS_BYTES_MAX = 8 << 20  # The compressed items of one array.
ARRAY_CONCURRENCY_MAX = 10_000
KEPT_PER_WORKER_MAX = 10_000  # A worker keeps so many directories of ended commands, and as many long outputs.

# -- Handlers ----------------------------------------------------------------------------------------------------------

BUILT_IN_TYPES = ("command", "http", "notify", "python")  # Handlers and services cannot have these types.
HANDLER_ENTRY_POINTS = "taskd.handlers"  # the group of entry points by which installed packages offer handlers
PROCESSOR_PATTERN = "[a-z0-9_]{1,20}"  # as `uname -m` prints it

SERVICES_MAX = 256  # Services of one worker, in its settings and again in its registrations.
SERVICE_TYPES_MAX = 1000  # Types of one service, and of all registrations at one worker.
SERVICE_CONCURRENCY_MAX = 2000  # No worker has more slots.
TYPE_PATTERNS_MAX = 64  # Patterns of one restricted user.

METRICS_MAX = 32  # of one command, apart from its epoch and its step
METRIC_NAME_CHARS_MAX = 60
CURVE_POINTS_MAX = 1000
