"""The rule by which named numbers are read from one line of output. docs/reference/metrics.md describes it for users.

A line is split at its numbers. The text before and after a number decides whether it has a name. Those texts repeat
from line to line, so their meaning is cached.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Literal, NamedTuple

from taskd.formats.limits import METRIC_NAME_CHARS_MAX

Axis = Literal["epoch", "step"]

_CONTEXT_CHARS = 80  # A name is looked for in this many characters before a number.
_CACHED_MAX = 4096
_NESTED_MAX = 8
_NAME_WORDS = 3

_AXES: dict[str, Axis] = {
    **dict.fromkeys(("epoch", "ep", "episode", "round", "generation"), "epoch"),
    **dict.fromkeys(("step", "iter", "iteration", "itr", "batch", "update", "timestep", "timesteps"), "step"),
}
_NOT_AN_AXIS = frozenset({"best", "per", "max", "min", "num", "n", "start", "last", "s", "ms", "sec", "time"})
_SPLITS = frozenset({"train", "training", "val", "valid", "validation", "test", "testing", "eval", "evaluation"})
_WITHOUT_SPLIT = _SPLITS | {"dev", "lr", "learning", "grad"}  # These names have their own, or belong to none.
# After these words, a space is enough: "loss 0.31".
_USUAL = frozenset({"loss", "acc", "accuracy", "lr", "ppl", "perplexity", "reward", "auc", "mse", "rmse", "mae"})
# After these, a space is enough if the number has a fraction: "error 0.31", but not "error 404".
_SCORES = _USUAL | {"score", "error", "f1", "r2", "precision", "recall", "roc", "nll", "elbo", "bleu", "psnr", "iou"}
_QUALIFIERS = frozenset({"best", "final", "mean", "std", "min", "max"})  # "best acc=0.9" is not a point of "acc".
_PREPOSITIONS = frozenset({"of", "on", "for", "in", "at", "over", "after", "with"})
_LOG_LEVELS = frozenset({"DEBUG", "INFO", "WARNING"})
_LIGHTNING_VERSION = "v_num"  # the number of Lightning's log directory, in each of its progress bars

_NUMBER = (
    r"[-+]?(?:[1-9][0-9]{0,2}(?:,[0-9]{3}){1,5}(?![0-9])(?:\.[0-9]+)?"
    r"|(?:[0-9]+(?:\.[0-9]+|\.(?=e[-+][0-9]))?|\.[0-9]+)(?:[eE][-+]?[0-9]+)?"
    r"|(?:nan|NaN|inf|Inf|Infinity)\b)"
)
_WRAPPER = r"(?:tensor|Tensor|array|Array|float[0-9]*|int[0-9]*)\(\[?"  # as PyTorch, JAX and NumPy print one number
# Digits in a name, as in "top-1" and "acc@5", are not a number. Neither is the total in "3/10".
_split_at_numbers = re.compile(rf"(?=[-+.0-9nNiI])(?<![\w.@/^-])({_NUMBER})").split
# What follows the first number of a time, a date, a version, a hash or a place in a file, and a bar's percentage.
_is_continued = re.compile(r"[-:.][0-9]|/[0-9]+/|%\||(?!(?:[mu]?s|[kKMG]i?B|x)\b)\w").match
# What follows a number that is only a part of the value: a decimal comma, a fraction, a power or a product, a further
# number of a list or a range, a multiplier, or the rest of a duration.
_is_ambiguous = re.compile(
    rf",[0-9]|%? ?/ ?[-.0-9]| ?(?:\^|\*\*?|[x\u00d7]) ?[0-9]"
    rf"|(?:\.|(?P<percent>%))?(?:,?\s+| (?:-|--?>|→|to|out of) )"
    rf"(?>{_NUMBER})\.?(?(percent)%?)(?:\s*\Z|\s*[,;)\]]|\s+[-|0-9]|\s+\w+ ?[:=])"
    rf"|%? (?:=|is) {_NUMBER}|% CI\b"  # The number is a part of the name: "AP at IoU 0.5 = 0.71".
    r"|[ -]fold\b| (?:[kKM]|million)(?:\Z|[ ,])| (?:days?|h|hours?|m|mins?|minutes?),? [0-9]"
).match
_total_and_percentage = re.compile(r" ?/ ?([1-9][0-9]{0,14}) *\( *([0-9]+(?:\.[0-9]+)?) ?%\)").match
_ends_in_range = re.compile(r"\.[0-9]+:\Z").search  # "mAP@0.5:", before "0.95"
_SEPARATOR = re.compile(
    rf"""(?P<remark> ?\([\w% -]{{1,20}}\)(?=\s*[=:]))?(?: is| was)?['"]?(?:(?P<sign>\s*[=:])\s*|\s+|(?=\[))"""
    rf"""(?:(?P<opening>['"\[#]|(?:\w+\.)?{_WRAPPER}) *)?\Z"""
)
_WORD = r"[^\W\d][\w./@^-]*(?:'s)?"
_LAST_WORDS = re.compile(rf"(?<![\w./@-]){_WORD}(?: {_WORD}){{0,9}}\Z")
_whole_words = re.compile(r"[\w./-]+(?:'s)?").findall
_END_OF_TRAINING = re.compile(r"(?:finished|done|after) training|training (?:finished|done|completed?)", re.IGNORECASE)
_COUNT_IN_NAME = re.compile(r" (the|after|over) [0-9]+(?= [a-z ]{1,30}:)")  # "Accuracy on the 10000 test images:"
_split_behind = re.compile(rf"%? ?\(({'|'.join(sorted(_SPLITS))})\)", re.IGNORECASE).match
_two_cells = re.compile(r"\s*[|│] *([^\s|│]+(?: [^\s|│]+)*) *[|│] *([^\s|│]+) *[|│]\s*").fullmatch
_split_name = re.compile("[ _./-]").split
_SPACES = re.compile(r"\s{3,}")
_letter_runs = re.compile("[a-z]+").findall
_has_option = re.compile(" --[a-z]").search
# As compilers quote it: behind its line number and a bar, or indented and with the punctuation of C.
_is_source_code = re.compile(r" *[0-9]+ \| .*(?: = |;)|\s(?:.*[;{]\Z|\s*for \()").match
_find_counter = re.compile(r"^\[([0-9]{1,15})\]\s|(?:^|[|\[]) *([0-9]{1,15})(?:/ *[0-9]+[ \]]|it \[)").search
_is_object = re.compile(r"""\s*\{\s*["'].*\}\s*\Z""").match
_object_tokens = re.compile(r""""(?:[^"\\]|\\.)*"?|'(?:[^'\\]|\\.)*'?|[{}\[\],:]|[^\s"'{}\[\],:]+""").findall
_object_number = re.compile(rf"""(?:['"]|(?:\w+\.)?{_WRAPPER})?({_NUMBER})\.?['")]?""").fullmatch


class LineNumbers(NamedTuple):
    """The numbers of one line."""

    metrics: dict[str, float]
    position: dict[Axis, float]  # finite
    counter: float | None = None  # a step without a name: "[12]" at the start of the line, or "12/400" in a bar
    skipped: tuple[str, ...] = ()  # the names whose values are ambiguous


class _Label(NamedTuple):
    """What the text before a number says about it."""

    name: str = ""  # empty if the number has none
    axis: Axis | None = None
    split: str = ""  # a word such as "val", which holds for the rest of the line
    takes_split: bool = False
    needs_fraction: bool = False  # "rmse:0.31" is a metric, but "main.c:12" and "localhost:80" are not.


def read_line(line: str) -> LineNumbers:
    """The named numbers of a line that has no control characters."""
    metrics: dict[str, float] = {}
    position: dict[Axis, float] = {}
    skipped = []
    for name, axis, text in _members(line) if _is_object(line) else _pairs(line):
        if not text:
            skipped.append(name)
            continue
        value = float(text.replace(",", ""))
        if axis is None:
            metrics.setdefault(f"{name[: METRIC_NAME_CHARS_MAX - 4]} (2)" if name in metrics else name, value)
        elif math.isfinite(value):
            position.setdefault(axis, value)
    counter = _find_counter(line) if metrics and "step" not in position else None
    return LineNumbers(metrics, position, float(counter[1] or counter[2]) if counter else None, tuple(skipped))


def _pairs(line: str) -> Iterator[tuple[str, Axis | None, str]]:
    """The name, axis and text of each named number. A command line and source code have none.

    The text is empty if the value is ambiguous.
    """
    if _has_option(line) or _is_source_code(line):
        return
    if cells := _two_cells(line):
        line = f"{cells[1]}: {cells[2]}"
    line = _COUNT_IN_NAME.sub(lambda found: f" {found[1]}", f" {line}")
    parts = _split_at_numbers(line)
    split = ""
    has_splits_behind = _split_behind(parts[-1]) is not None  # "acc: 0.9 (train) acc: 0.8 (test)"
    end = 0
    for before, text, after in zip(parts[::2], parts[1::2], parts[2::2], strict=False):
        end += len(before) + len(text)
        label = _label(before[-_CONTEXT_CHARS:])
        split = label.split or split
        if has_splits_behind:
            behind = _split_behind(after)
            split = behind[1] if behind else ""
        if not label.name or after == ":" or _is_continued(after) or (label.needs_fraction and text.isdigit()):
            continue
        if label.axis and after[:1].isalpha():  # "Step: 33ms" is a duration.
            continue
        name = f"{split} {label.name}" if split and label.takes_split else label.name
        if label.axis or not _is_ambiguous(line, end):
            yield name[-METRIC_NAME_CHARS_MAX:], label.axis, text
        else:
            yield name[-METRIC_NAME_CHARS_MAX:], None, _percentage(text, line[end:])


def _percentage(count: str, rest: str) -> str:
    """For "9812/10000 (98%)", the text "98.12". Empty unless the line itself confirms that this is meant."""
    found = _total_and_percentage(rest)
    if found is None or not count.isdigit():
        return ""
    exact = 100 * float(count) / float(found[1])
    return str(exact) if abs(exact - float(found[2])) < 1 else ""


@lru_cache(_CACHED_MAX)
def _label(before: str) -> _Label:
    before = _SPACES.sub("  ", before)
    context = _whole_words(_END_OF_TRAINING.sub("", before))
    split = next((word for word in reversed(context) if word.lower() in _SPLITS), "")
    separator = _SEPARATOR.search(before)
    found = _LAST_WORDS.search(before, 0, separator.start()) if separator is not None else None
    if separator is None or found is None or _ends_in_range(before):
        return _Label(split=split)
    sign = separator["sign"]
    words = [word for word in found[0].split(" ") if word not in _LOG_LEVELS]
    if not found.start() and len(words) > 1:
        del words[0]  # the unit of the number before
    words = _words_of_name(words, 1 if sign == "=" else _NAME_WORDS)
    if not words:
        return _Label(split=split)
    name = " ".join(words) + (separator["remark"] or "")
    axis = _axis_of(name)
    is_usual = not _USUAL.isdisjoint(_letter_runs(words[-1].lower()))
    is_named = bool(axis or sign or is_usual)
    is_list = separator["opening"] == "["  # Only an axis may follow a bracket: "Epoch [3/10]".
    if not (is_named or _is_score(words[-1])) or (is_list and not axis) or name == _LIGHTNING_VERSION:
        return _Label(split=split)
    takes_split = _WITHOUT_SPLIT.isdisjoint(_letter_runs(name.lower()))
    needs_fraction = not is_named or (separator[0] == ":" and axis is None)
    return _Label(name, axis, split, takes_split, needs_fraction)


def _words_of_name(words: list[str], count: int) -> list[str]:
    """The last `count` words, and those before them without which the name would mean something else."""
    start = max(0, len(words) - count)
    if _axis_of(" ".join(words[start:])):
        return words[start:]
    for place, word in enumerate(words[:start]):
        begins_phrase = _is_score(word) and words[place + 1] in _PREPOSITIONS  # "Accuracy on the test set"
        if begins_phrase or word.lower() in _QUALIFIERS:
            return words[place:]
    return words[start:]


def _is_score(word: str) -> bool:
    return not _SCORES.isdisjoint(_split_name(word.lower()))


@lru_cache(_CACHED_MAX)
def _axis_of(name: str) -> Axis | None:
    """The axis for names such as "Epoch" and "global_step", but not "best_epoch" or "loss_step"."""
    *others, last = _split_name(name.lower())
    return _AXES.get(last) if _NOT_AN_AXIS.isdisjoint(others) and _USUAL.isdisjoint(others) else None


def _members(line: str) -> Iterator[tuple[str, Axis | None, str]]:
    """Like `_pairs`, for a JSON object or a Python dict. Nested names are joined with dots, and lists are skipped."""
    keys: list[str] = []  # one for each open object
    open_lists = 0
    previous = ""
    for part in _object_tokens(line):
        if part in "[]":
            open_lists += 1 if part == "[" else -1
        elif open_lists:
            pass
        elif part == "{":
            keys.append("")
        elif part == "}":
            del keys[-1:]
        elif part == ":":
            keys[-1:] = [previous.strip("\"'")[-METRIC_NAME_CHARS_MAX:]]
        elif previous == ":" and (number := _object_number(part)):
            name = ".".join(keys[-_NESTED_MAX:])[-METRIC_NAME_CHARS_MAX:]
            if name.strip() and name.isprintable():
                yield name, _axis_of(name), number[1]
        previous = part
