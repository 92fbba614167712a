"""The interface that a release guarantees is never removed or changed."""

import pytest

from tests.interface.facts import FACTS, pinned


@pytest.mark.parametrize("name", FACTS)
def test_public_cli_api_settings_and_protocol_match_checked_in_baseline(name: str) -> None:
    present = set(FACTS[name]())
    assert not pinned(name) - present, "this breaks docs/reference/compatibility.md, or needs a new PROTOCOL_VERSION"
    assert not present - pinned(name), "to pin the new facts, run: python -m tests.interface.facts"
