"""The HTTP API reference mentions only routes that exist. GET /openapi.json has the complete list."""

from __future__ import annotations

import re
from pathlib import Path

from taskd.api.routes import ROUTES

PAGE = Path(__file__).parent.parent.parent / "docs" / "reference/http-api.md"


def test_the_page_names_routes_that_exist() -> None:
    metadata = set(re.findall(r"`(GET|POST|PUT|DELETE) (/[^`?]*)`", PAGE.read_text()))
    assert len(metadata) > 10
    assert metadata <= {(route.method, route.path) for route in ROUTES}
