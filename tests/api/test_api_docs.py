"""The HTTP API reference mentions only routes that exist. GET /openapi.json has the complete list."""

import re
from pathlib import Path

from taskd.api.routes import ROUTES

PAGE = Path(__file__).parent.parent.parent / "docs" / "reference/http-api.md"


def test_documented_routes_exist() -> None:
    documented = set(re.findall(r"`(GET|POST|PUT|DELETE) (/[^`?]*)`", PAGE.read_text()))
    assert len(documented) > 10
    assert documented <= {(route.method, route.path) for route in ROUTES}
