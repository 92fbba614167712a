"""Extracts the code listings of docs/how-to/php.md."""

import re
from pathlib import Path

from tests.support.markdown import fences

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/how-to/php.md").read_text()

_FILE = re.compile(r"[Ww]rite\s+`([^`]+)`[^:]*:\n\n```\w+\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def files(*headings: str) -> dict[str, str]:
    """Return the files that the given sections tell the reader to write, by path."""
    sections = {section.partition("\n")[0]: section for section in GUIDE.split("\n## ")}
    return {path: text for heading in headings for path, text in _FILE.findall(sections[heading])}


def listing(phrase: str) -> str:
    """Return the only listing that contains `phrase`."""
    (text,) = (fence.text for fence in fences(GUIDE) if phrase in fence.text)
    return text
