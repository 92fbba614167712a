"""Send valid and invalid requests, generated from the OpenAPI document, to a real daemon over HTTPS as each role.

Every response must have a documented status, content type and schema. No request may cause an internal error, and no
role may exceed its permissions. The daemon has no worker, so submitted tasks never run.
"""

import json
import warnings
from collections.abc import Iterator
from functools import cache
from typing import TYPE_CHECKING, Any

import pytest
import requests
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from taskd.api.routes import ROUTES, openapi_document
from taskd.api.server.tokens import TokenFile
from tests.attacks.raw_http import RSS_BYTES_MAX, rss_bytes
from tests.support.cluster import LOOPBACK, Daemon, free_port

if TYPE_CHECKING:
    from schemathesis import Case  # Imported lazily elsewhere, because the import takes a second or two.

# Hypothesis infers this from a reference count that is lower since Python 3.14, when schemathesis first sets it up.
pytestmark = pytest.mark.filterwarnings("ignore:It looks like `register_random` was passed an object")

ROLES = ("admin", "user", "read-only", "nobody")
EXAMPLES = 5  # Per operation, role and generation mode.
TIMEOUT_S = 20.0
UNAUTHORIZED, FORBIDDEN, TOO_MANY = 401, 403, 429
# These responses never complete. Their content and authorization are tested elsewhere.
STREAMING_PATHS = ("/v1/events", "/v1/live")

ROUTES_BY_NAME = {f"{route.method} {route.path}": route for route in ROUTES if route.path not in STREAMING_PATHS}


@cache
def operations() -> dict[str, Any]:
    """Return the OpenAPI operations, keyed by method and path."""
    from schemathesis import openapi

    schema = openapi.from_dict(json.loads(openapi_document()))
    parsed = [result.ok() for result in schema.get_all_operations()]
    return {f"{operation.method.upper()} {operation.path}": operation for operation in parsed}


@cache
def checks() -> list[Any]:
    """Return the Schemathesis checks to run on each response."""
    from schemathesis.checks import not_a_server_error
    from schemathesis.specs.openapi import checks

    return [
        not_a_server_error, checks.status_code_conformance, checks.content_type_conformance,
        checks.response_schema_conformance,
    ]  # fmt: skip


class Target:
    """A scheduler with one token per role and one queued task."""

    def __init__(self, daemon: Daemon, port: int, tokens: dict[str, str]) -> None:
        self._base_url = f"https://127.0.0.1:{port}"
        self._headers = {role: {"Authorization": f"Bearer {token}"} for role, token in tokens.items()}
        self._session = requests.Session()
        self._session.trust_env = False  # Ignore proxies and CA bundles from the environment.
        (self.task_id,) = daemon.submit({"argv": ["true"], "name": "there", "priority": -1})

    def send(self, case: Case, role: str) -> requests.Response:
        """Send the request as `role` and validate the response against the OpenAPI document."""
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Each request warns about the unverified certificate.
            response = case.call(
                self._base_url, session=self._session, headers=self._headers.get(role, {}), timeout=TIMEOUT_S,
                verify=False,  # The certificate is self-signed. Verification is tested elsewhere.
            )  # fmt: skip
        case.validate_response(response, checks=checks())
        return response

    def close(self) -> None:
        self._session.close()


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    directory = tmp_path_factory.mktemp("openapi")
    port, tokens = free_port(), TokenFile(directory / "tokens.json")
    secrets = {role: tokens.create(role, role, role, 0.0, 0.0) for role in ("admin", "user", "read-only")}
    env = {**LOOPBACK, "TASKD_API_LISTEN": f"127.0.0.1:{port}", "TASKD_API_TOKENS_FILE": str(tokens.path)}
    daemon = Daemon(directory / "node", directory / "key", "scheduler", "--node-id", "7", env=env)
    daemon.start()
    target = Target(daemon, port, secrets)
    try:
        yield target
        log = daemon.log.read_text()
        assert "request failed" not in log
        assert "a bug" not in log
        assert rss_bytes(daemon) < RSS_BYTES_MAX
        assert daemon.ok("GET", f"/v1/tasks/{target.task_id}")["name"] == "there"
    finally:
        target.close()
        daemon.stop()


@pytest.mark.parametrize("name", ROUTES_BY_NAME)
def test_responses_match_openapi_schema_and_each_role_gets_only_its_permissions(name: str, target: Target) -> None:
    check_operation(name, target, is_valid=True)


@pytest.mark.parametrize("name", [name for name, route in ROUTES_BY_NAME.items() if route.body or route.parameters])
def test_responses_to_invalid_requests_match_schema(name: str, target: Target) -> None:
    check_operation(name, target, is_valid=False)


def check_operation(name: str, target: Target, *, is_valid: bool) -> None:
    """Generate requests for one operation and send each as every role."""
    from schemathesis import GenerationMode

    route = ROUTES_BY_NAME[name]
    mode = GenerationMode.POSITIVE if is_valid else GenerationMode.NEGATIVE

    @settings(
        max_examples=EXAMPLES, deadline=None, database=None, derandomize=True,
        suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
    )  # fmt: skip
    @given(operations()[name].as_strategy(mode), st.sampled_from(["", target.task_id, "7", "last"]))
    def send_as_each_role(case: Case, known_id: str) -> None:
        remove_waits(case)
        if known_id and "{id}" in route.path:
            case.path_parameters = {"id": known_id}
        status = {role: target.send(case, role).status_code for role in ROLES}
        assert status.pop("nobody") in {UNAUTHORIZED, TOO_MANY}
        assert UNAUTHORIZED not in status.values(), status
        if route.needs_admin:
            assert status["user"] == FORBIDDEN
        if route.needs_admin or route.is_mutating:
            assert status["read-only"] == FORBIDDEN

    send_as_each_role()


def remove_waits(case: Case) -> None:
    """Remove or shorten the request's waits, because no task finishes in this test."""
    query: dict[str, Any] | None = case.query
    for name in ("wait", "follow", "stream"):
        if query and name in query:
            del query[name]
    if isinstance(case.body, dict) and "timeout" in case.body and case.path.endswith("/wait"):
        case.body["timeout"] = 0.01
