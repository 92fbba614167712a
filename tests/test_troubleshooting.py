"""People search docs/how-to/troubleshooting.md for the text of a message, so its quotes must match the code."""

import re
from pathlib import Path

ROOT = Path(__file__).parent.parent
PAGE = ROOT / "docs" / "how-to" / "troubleshooting.md"

_LINE_WITH_QUOTES = re.compile(r"^(?:### |Also: ).*$", re.MULTILINE)
_BREAK_IN_A_STRING = re.compile(r'"\n\s*f?"')


def quoted_fragments() -> list[str]:
    """Return the messages in headings and in "Also:" lines, split where `…` stands for a value."""
    lines = "\n".join(_LINE_WITH_QUOTES.findall(PAGE.read_text()))
    messages = re.findall(r"`([^`]+)`", lines)
    return [fragment for message in messages for fragment in message.split("…")]


def test_each_message_quoted_in_troubleshooting_guide_exists_in_source():
    sources = "\n".join(path.read_text() for path in (ROOT / "taskd").rglob("*.py"))
    joined = _BREAK_IN_A_STRING.sub("", sources)
    fragments = quoted_fragments()
    assert len(fragments) > 40
    assert [fragment for fragment in fragments if fragment not in joined] == []
