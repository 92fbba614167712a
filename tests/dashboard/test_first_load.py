"""Tests for the assets that a browser loads before it shows the first page."""

import re

from taskd.dashboard.gateway import UI


def test_initial_load_omits_lazy_pages_and_uses_no_external_host() -> None:
    files = [path for path in UI.rglob("*") if path.suffix in {".html", ".css", ".js"}]
    assert len(files) > 8
    on_demand = {"sweep", "services", "files.js", "usage.js"}
    first = [path for path in files if path.relative_to(UI).parts[0] not in on_demand]
    assert not any(re.search(r'from "\./(sweep/|services/|files\.js|usage\.js)', path.read_text()) for path in first)
    for path in files:
        hosts = set(re.findall(r"""https?://([\w.-]+)""", path.read_text()))
        assert hosts <= {"www.w3.org", "lit.dev", "reactjs.org"}, path  # An XML namespace, and links in error messages.
