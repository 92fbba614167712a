"""The HTTP API on a Unix socket, with shortcuts for the requests that most tests send."""

import json
from contextlib import closing, contextmanager
from urllib.parse import urlencode
from uuid import UUID, uuid4, uuid7

from tests.support.cluster import START_TIMEOUT_S, UnixConnection, eventually

UNKNOWN_ID = "01900000-0001-7000-8000-000000000001"
# Tasks that stay unfinished without occupying a worker.
SCHEDULED = {"argv": ["true"], "delay": "1h"}
UNHANDLED = {"type": "nobody-runs-this"}


def pick(fields, *names):
    return tuple(fields[name] for name in names)


def column(rows, name):
    return [row[name] for row in rows]


def earlier_id(age_s):
    """Return a new ID from the past. Different kinds of IDs from the same millisecond are in no particular order."""
    return str(UUID(int=uuid7().int - (age_s * 1000 << 80)))


class ApiClient:
    """Submits to a queue of its own, so that a test can share a daemon and still list only its own tasks."""

    def __init__(self, socket, command_env):
        self.queue = f"queue-{uuid4().hex}"
        self._socket = socket
        self._command_env = command_env

    # -- Requests ------------------------------------------------------------------------------------------------------

    @contextmanager
    def open(self, method, path, body=None):
        """Yield the response as soon as its headers have arrived."""
        with closing(UnixConnection(self._socket, START_TIMEOUT_S)) as connection:
            connection.request(method, path, body if isinstance(body, bytes | None) else json.dumps(body))
            with connection.getresponse() as response:
                yield response

    def request(self, method, path, body=None):
        """Return the status and the body: decoded JSON, a list for JSON lines, or else bytes."""
        with self.open(method, path, body) as response:
            raw = response.read()
        content_type = response.headers.get_content_type()
        if content_type == "application/x-ndjson":
            return response.status, [json.loads(line) for line in raw.splitlines() if line]
        return response.status, json.loads(raw) if content_type == "application/json" else raw

    def ok(self, method, path, body=None):
        status, response = self.request(method, path, body)
        assert status == 200, response
        return response

    def get(self, path):
        return self.ok("GET", path)

    def post(self, path, body=None):
        return self.ok("POST", path, body)

    def error(self, method, path, body=None):
        """Send a request that must fail. Return the status, the error's code and its field."""
        status, response = self.request(method, path, body)
        assert status != 200, response
        return status, response["error"]["code"], response["error"].get("field")

    @contextmanager
    def subscribe(self, path):
        """Yield an iterator over the data of server-sent events, once the subscription is active."""
        with self.open("GET", path) as response:
            assert response.readline().startswith(b"retry:")
            yield (json.loads(line.removeprefix(b"data: ")) for line in response if line.startswith(b"data: "))

    # -- Tasks ---------------------------------------------------------------------------------------------------------

    def task(self, *argv, **fields):
        """Build a submission. backends.py lists the available commands."""
        task = {"queue": self.queue, **fields}
        if argv:
            task["argv"] = list(argv)
        if "argv" in task:
            task["env"] = self._command_env
        return task

    def submit(self, *argv, **fields):
        """Submit one task and return its ID."""
        return self.post("/v1/tasks", self.task(*argv, **fields))["ids"][0]

    def run(self, *argv, **fields):
        """Submit one task, wait until it has finished, and return its ID."""
        task_id = self.submit(*argv, **fields)
        self.wait(task_id)
        return task_id

    def start(self, *argv, **fields):
        """Submit one task, wait until it is running, and return its ID."""
        task_id = self.submit(*argv, **fields)
        self.wait_for_state(task_id, "running")
        return task_id

    def wait(self, task_id):
        """Wait until the task has finished, and return its result."""
        (result,) = self.post("/v1/tasks/wait", {"ids": [task_id], "timeout": START_TIMEOUT_S})["results"]
        return result

    @contextmanager
    def stream_wait(self, *ids):
        """Yield an iterator over the results and progress lines of a streamed wait."""
        with self.open("POST", "/v1/tasks/wait", {"ids": ids, "timeout": START_TIMEOUT_S, "stream": True}) as response:
            yield (json.loads(line) for line in response if line.strip())

    def wait_for_state(self, task_id, state):
        eventually(lambda: self.state(task_id) == state)

    def show(self, reference):
        return self.get(f"/v1/tasks/{reference}")

    def state(self, reference):
        return self.show(reference)["state"]

    def cancel(self, reference):
        """Cancel a task, and return the IDs of the tasks that this affected."""
        return self.post(f"/v1/tasks/{reference}/cancel")["ids"]

    def page(self, **parameters):
        return self.get(f"/v1/tasks?{urlencode({'queue': self.queue, **parameters})}")

    def listed(self, **parameters):
        """Return the IDs on the first page of a listing."""
        return column(self.page(**parameters)["tasks"], "id")
