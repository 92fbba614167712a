"""Requests made from the description of the API, valid ones and broken ones, as each role, at a real daemon over HTTPS.

Every answer has a status, a type and a form that the description names, no request fails inside, and no role gets what
is not for it. The daemon has no worker: nothing that is submitted here is ever run.
"""

from __future__ import annotations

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
    from schemathesis import Case  # Elsewhere it is imported when it is needed: that takes a second or two.

ROLES = ("admin", "user", "read-only", "nobody")
EXAMPLES = 5  # Of each operation, role, and kind of data.
TIMEOUT_S = 20.0
UNAUTHORIZED, FORBIDDEN, TOO_MANY = 401, 403, 429
# What they stream, and to whom, is tested elsewhere; a request for them is never answered whole.
ENDLESS = ("/v1/events", "/v1/live")

ROUTE_OF = {f"{route.method} {route.path}": route for route in ROUTES if route.path not in ENDLESS}


@cache
def operations() -> dict[str, Any]:
    """What the description says of each route."""
    from schemathesis import openapi

    description = openapi.from_dict(json.loads(openapi_document()))
    found = [result.ok() for result in description.get_all_operations()]
    return {f"{operation.method.upper()} {operation.path}": operation for operation in found}


@cache
def checks() -> list[Any]:
    """What must be as described in each answer."""
    from schemathesis.checks import not_a_server_error
    from schemathesis.specs.openapi import checks

    return [
        not_a_server_error, checks.status_code_conformance, checks.content_type_conformance,
        checks.response_schema_conformance,
    ]  # fmt: skip


class Target:
    """A scheduler with a token for each role, and something to ask for."""

    def __init__(self, daemon: Daemon, port: int, tokens: dict[str, str]) -> None:
        self._base_url = f"https://127.0.0.1:{port}"
        self._headers = {role: {"Authorization": f"Bearer {token}"} for role, token in tokens.items()}
        self._session = requests.Session()
        self._session.trust_env = False  # No proxy, no other list of authorities.
        (self.task_id,) = daemon.submit({"argv": ["true"], "name": "there", "priority": -1})

    def ask(self, case: Case, role: str) -> requests.Response:
        """Send it, and see that the answer is one that the description allows."""
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Of each request that nobody has checked the certificate.
            answer = case.call(
                self._base_url, session=self._session, headers=self._headers.get(role, {}), timeout=TIMEOUT_S,
                verify=False,  # It has signed its certificate itself; who must notice that is tested elsewhere.
            )  # fmt: skip
        case.validate_response(answer, checks=checks())
        return answer

    def close(self) -> None:
        self._session.close()


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    directory = tmp_path_factory.mktemp("openapi")
    port, tokens = free_port(), TokenFile(directory / "tokens.json")
    words = {role: tokens.create(role, role, role, 0.0, 0.0) for role in ("admin", "user", "read-only")}
    env = {**LOOPBACK, "TASKD_API_LISTEN": f"127.0.0.1:{port}", "TASKD_API_TOKENS_FILE": str(tokens.path)}
    daemon = Daemon(directory / "node", directory / "key", "scheduler", "--node-id", "7", env=env)
    daemon.start()
    target = Target(daemon, port, words)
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


@pytest.mark.parametrize("name", ROUTE_OF)
def test_answers_match_the_description_and_the_role(name: str, target: Target) -> None:
    check(name, target, is_valid=True)


@pytest.mark.parametrize("name", [name for name, route in ROUTE_OF.items() if route.body or route.parameters])
def test_answers_to_invalid_requests_match_the_description(name: str, target: Target) -> None:
    check(name, target, is_valid=False)


def check(name: str, target: Target, *, is_valid: bool) -> None:
    """Some requests of one operation, each as every role."""
    from schemathesis import GenerationMode

    route = ROUTE_OF[name]
    mode = GenerationMode.POSITIVE if is_valid else GenerationMode.NEGATIVE

    @settings(
        max_examples=EXAMPLES, deadline=None, database=None, derandomize=True,
        suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
    )  # fmt: skip
    @given(operations()[name].as_strategy(mode), st.sampled_from(["", target.task_id, "7", "last"]))
    def ask(case: Case, known_id: str) -> None:
        shorten(case)
        if known_id and "{id}" in route.path:
            case.path_parameters = {"id": known_id}
        status = {role: target.ask(case, role).status_code for role in ROLES}
        assert status.pop("nobody") in {UNAUTHORIZED, TOO_MANY}
        assert UNAUTHORIZED not in status.values(), status
        if route.needs_admin:
            assert status["user"] == FORBIDDEN
        if route.needs_admin or route.is_mutating:
            assert status["read-only"] == FORBIDDEN

    ask()


def shorten(case: Case) -> None:
    """Wait for nothing: no task ends here."""
    query: dict[str, Any] | None = case.query
    for name in ("wait", "follow", "stream"):
        if query and name in query:
            del query[name]
    if isinstance(case.body, dict) and "timeout" in case.body and case.path.endswith("/wait"):
        case.body["timeout"] = 0.01
