"""Example handlers. To load them, set `handlers = ["words"]` and add this directory to the worker's `handler_path`."""

import re
from collections import Counter
from pathlib import Path

from taskd import TaskHandler, task

_WORD = re.compile(r"[A-Za-z]+")


@task("count_words")
def count_words(path: str) -> int:
    """Count the words in a text file."""
    return len(_WORD.findall(Path(path).read_text(encoding="utf-8", errors="replace")))


class FrequentWords(TaskHandler):
    """A class-based handler that returns the most frequent words in a text file, with their counts."""

    type = "frequent_words"

    def execute(self, params: dict[str, str]) -> dict[str, int]:
        text = Path(params["path"]).read_text(encoding="utf-8", errors="replace")
        return dict(Counter(_WORD.findall(text.lower())).most_common(5))
