"""Bash-style brace expansion for file patterns: `{a,b}`, `{1..3}`, `{01..10..2}` and `{a..c}`.

`[{]`, `[,]` and `[}]` escape those characters. The bracex library would do, but it does not install on Debian 12's
Python.
"""

import math
import re
from itertools import chain, pairwise, product

WORDS_MAX = 1000
CHARACTERS_MAX = 200_000
TOKENS_MAX = 30_000  # More than a submission's 100 patterns can have. Parsing this many takes a tenth of a second.
_NUMBER = "[-+]?[0-9]{1,18}"
_TOKEN = re.compile(
    r"\[(?P<quoted>[{,}])\]"
    rf"|\{{(?P<ends>{_NUMBER}\.\.{_NUMBER}|[A-Za-z]\.\.[A-Za-z])(?:\.\.(?P<step>{_NUMBER}))?\}}"
    r"|[^{,}[]+|."
)


class ExpansionBudget:
    """Bounds the total work of several expansions. Empty words and those of nested braces count too."""

    def __init__(self) -> None:
        self._characters = 0
        self._tokens = 0

    def spend_token(self) -> None:
        """Count one brace, comma or other token. Raises ValueError if there are too many."""
        self._tokens += 1
        if self._tokens > TOKENS_MAX:
            raise ValueError(f"the text has more than {TOKENS_MAX:,} braces, commas and other parts")

    def spend(self, words: int, length: int) -> None:
        """Count `words` words of up to `length` characters. Raises ValueError if the budget is exceeded."""
        if words > 1:
            self._characters += words * (length + 1)
        if words > WORDS_MAX or self._characters > CHARACTERS_MAX:
            raise ValueError(f"braces expand to more than {WORDS_MAX:,} words or {CHARACTERS_MAX:,} characters")


def expand(text: str, budget: ExpansionBudget | None = None) -> list[str]:
    """Expand the braces in a text: "a{1,2}" gives ["a1", "a2"]. Empty words are kept.

    Raises ValueError above WORDS_MAX words, or above the budget.
    """
    budget = budget or ExpansionBudget()
    # A word takes one alternative from each part. Braces are literal until their list is closed.
    parts: list[list[str]] = []
    open_lists: list[list[int]] = []  # for each open list, the positions in `parts` of its brace and commas
    for token in _TOKEN.finditer(text):
        budget.spend_token()
        position = len(parts)
        parts.append([token["quoted"] or token[0]])
        if token["ends"]:
            parts[position] = _expand_range(token["ends"], abs(int(token["step"] or 1)) or 1, budget)
        elif token[0] == "{":
            open_lists.append([position])
        elif token[0] == "," and open_lists:
            open_lists[-1].append(position)
        elif token[0] == "}" and open_lists:
            opening, *commas = open_lists.pop()
            if commas:  # As in bash, braces without a comma are literal.
                bounds = pairwise([opening, *commas, position])
                items = (_combinations(parts[start + 1 : end], budget) for start, end in bounds)
                parts[opening:] = [list(chain.from_iterable(items))]
    return _combinations(parts, budget)


def _expand_range(endpoints: str, step: int, budget: ExpansionBudget) -> list[str]:
    """Expand a range such as "1..3", "c..a" or "01..10". A leading zero pads all numbers to the same width."""
    texts = endpoints.split("..")
    has_letters = texts[0].isalpha()
    first, last = (ord(text) if has_letters else int(text) for text in texts)
    numbers = range(first, last + 1, step) if first <= last else range(first, last - 1, -step)
    budget.spend(len(numbers), max(map(len, texts)))
    width = max(map(len, texts)) if any(re.match("-?0[0-9]", text) for text in texts) else 0
    return [chr(number) if has_letters else str(number).zfill(width) for number in numbers]


def _combinations(parts: list[list[str]], budget: ExpansionBudget) -> list[str]:
    """Return every word formed by joining one alternative from each part."""
    budget.spend(math.prod(map(len, parts)), sum(max(1, *map(len, alternatives)) for alternatives in parts))
    return list(map("".join, product(*parts)))
