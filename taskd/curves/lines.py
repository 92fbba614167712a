"""Parses named numbers from one line of output. docs/reference/metrics.md describes the rules for users.

For example, "Epoch 3 | val | loss: 0.31" has the position {"epoch": 3} and the metric {"val loss": 0.31}. An axis is a
training counter: epoch or step. A split is a subset of the data, such as "train" or "val".

A JSON object or Python dict is parsed by key. Any other line is split at its numbers. The text before a number gives
its name (`_parse_label`), and is cached because it repeats from line to line. The text after a number can show that it
is not a value (`_is_value`), or only part of one (`_AMBIGUOUS`).
"""

import math
import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from typing import Literal, NamedTuple

from taskd.util.formats.limits import METRIC_NAME_CHARS_MAX
from taskd.util.formats.sizes import parse_size_bytes

Axis = Literal["epoch", "step"]

_CONTEXT_CHARS = 80  # How far before a number to search for its name.
_CACHED_MAX = 4096
_NESTED_MAX = 8  # keys of nested objects in one name
_NAME_WORDS = 3
_REPEAT_SUFFIX = " (2)"  # marks the second number with the same name in a line

# -- Words -------------------------------------------------------------------------------------------------------------

_WORD = r"[^\W\d][\w./@^-]*(?:'s)?"
_AXES: dict[str, Axis] = {
    **dict.fromkeys(("epoch", "ep", "episode", "round", "generation"), "epoch"),
    **dict.fromkeys(("step", "iter", "iteration", "itr", "batch", "update", "timestep", "timesteps"), "step"),
}
_NOT_AN_AXIS = frozenset({"best", "per", "max", "min", "num", "n", "start", "last", "s", "ms", "sec", "time"})
_SPLITS = frozenset({"train", "training", "val", "valid", "validation", "test", "testing", "eval", "evaluation"})
_WITHOUT_SPLIT = _SPLITS | {"dev", "lr", "learning", "grad"}  # These names include a split, or belong to none.
# After these words, a space is enough: "loss 0.31".
_COMMON_METRICS = frozenset(
    {"loss", "acc", "accuracy", "lr", "ppl", "perplexity", "reward", "auc", "mse", "rmse", "mae"}
)
# After these, a space is enough if the number has a fraction: "error 0.31", but not "error 404".
_SCORES = _COMMON_METRICS | {
    "score",
    "error",
    "f1",
    "r2",
    "precision",
    "recall",
    "roc",
    "nll",
    "elbo",
    "bleu",
    "psnr",
    "iou",
}
_DIMENSIONLESS = _SCORES - {"error", "mse", "rmse", "mae"}  # In "loss: 0.3 hours left: 4", hours is no unit.
_QUALIFIERS = frozenset({"best", "final", "mean", "std", "min", "max"})  # "best acc=0.9" is not a point of "acc".
_PREPOSITIONS = frozenset({"of", "on", "for", "in", "at", "over", "after", "with"})
_LOG_LEVELS = frozenset({"DEBUG", "INFO", "WARNING"})
_LIGHTNING_VERSION = "v_num"  # the number of Lightning's log directory, in each of its progress bars

# -- Numbers -----------------------------------------------------------------------------------------------------------

_WITH_THOUSANDS = r"[1-9][0-9]{0,2}(?:,[0-9]{3}){1,5}(?![0-9])(?:\.[0-9]+)?"  # 12,345.6
_MANTISSA = r"(?:[0-9]+(?:\.[0-9]+|\.(?=e[-+][0-9]))?|\.[0-9]+)"  # 12, 1.5, .5, and the start of NumPy's 1.e-05
_EXPONENT = r"(?:[eE][-+]?[0-9]+)"
_NOT_FINITE = r"(?:nan|NaN|inf|Inf|Infinity)\b"
_NUMBER = rf"[-+]?(?:{_WITH_THOUSANDS}|{_MANTISSA}{_EXPONENT}?|{_NOT_FINITE})"
# What PyTorch, JAX and NumPy print before a single number: "tensor([", "np.float32(".
_WRAPPER = r"(?:\w+\.)?(?:tensor|Tensor|array|Array|float[0-9]*|int[0-9]*)\(\[?"
_NUMBER_IN_TEXT = re.compile(
    r"(?=[-+.0-9nNiI])"  # Only for speed: most characters cannot begin a number.
    r"(?<![\w.@/^-])"  # Digits in a name, as in "top-1" and "acc@5", are not a number. Nor is the total in "3/10".
    rf"({_NUMBER})"
)

# -- The text after a number -------------------------------------------------------------------------------------------

# Durations become seconds and sizes become bytes, so that "900ms" is less than "1.2s".
_DURATION_FACTORS: dict[str, float] = {
    "ns": 1e-9,
    **dict.fromkeys(("us", "\N{MICRO SIGN}s", "\N{GREEK SMALL LETTER MU}s", "microseconds"), 1e-6),
    **dict.fromkeys(("ms", "msec", "milliseconds"), 1e-3),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hour", "hours"), 3600),
    **dict.fromkeys(("day", "days"), 86400),
}
_SIZE_FACTORS: dict[str, float] = {
    "bytes": 1,
    **{
        unit: parse_size_bytes(f"1{unit}") for unit in ("kB", "KB", "MB", "GB", "TB", "kiB", "KiB", "MiB", "GiB", "TiB")
    },
}
_UNIT_FACTORS = _DURATION_FACTORS | _SIZE_FACTORS
_ANY_UNIT = "|".join(_UNIT_FACTORS)
_AMBIGUOUS_IN_NAMES = ("min", "h")  # usually minimum and height
# Units that are not converted. Any other word after a number is prose, as in "dice: 0.8 saved".
_OTHER_UNIT = re.compile(
    r"[nu\N{MICRO SIGN}mckKMGTP]?i?(?:B|b|bits?|bps|Hz|m|g|W|Wh|J|V|Pa|eV|FLOPs?|FLOPS)"
    r"|[kKMG]|(?:week|month|year|mile)s?|thousand|million|billion"
)
# A word after a number, which may be its unit: "ms", "Gbit/s". The "x" of a factor is not a unit, nor is "ms-ssim".
_UNIT = re.compile(r"(?!x) ?(?P<word>(?P<unit>[^\W\d]\w*+)(?:/(?P<per>\w++))?+)(?!-)")
# The name of the next number follows: "MB/s=120", "h (m): 4", "min(x)", "ms/batch 12".
_NEXT_NAME = re.compile(rf" {_WORD}(?:\s*=|[(\[]| {_NUMBER}|(?: \(\w+\))?\s*:)")
# The next word is either a unit or the start of the next name: "hours left: 4", "min loss 0.2".
_UNIT_OR_NAME = re.compile(rf"(?: {_WORD}){{2,{_NAME_WORDS}}}(?: \(\w+\))?\s*:| (?:min|h)[ /]+[-+.\w]")
# The number is only the start of a longer token.
_CONTINUED = re.compile(
    r"[-:.][0-9]"  # a date, a time, a version or a file location
    r"|/[0-9]+/"  # a date with slashes
    r"|%\|"  # the percentage of a progress bar
    rf"|(?!(?:{_ANY_UNIT}|x)\b)\w"  # letters that are not a unit, as in a hash
)
_TO_NEXT_NUMBER = r"(?:,?\s+| (?:-|--?>|→|to|out of) )"
_END_OF_VALUE = r"(?:\s*\Z|\s*[,;)\]]|\s+[-|0-9]|\s+\w+ ?[:=])"
# The number is not the whole value of its name.
_AMBIGUOUS = re.compile(
    r",[0-9]"  # a decimal comma
    r"|%? ?/ ?[-.0-9]"  # a fraction
    r"| ?(?:\^|\*\*?|[x\u00d7]) ?[0-9]"  # a power or a product
    # A list or a range. The second number may be a percentage only if the first number is.
    rf"|(?:\.|(?P<percent>%))?{_TO_NEXT_NUMBER}(?>{_NUMBER})\.?(?(percent)%?){_END_OF_VALUE}"
    rf"|%? (?:=|is) {_NUMBER}"  # a part of the name: "AP at IoU 0.5 = 0.71"
    r"|% CI\b|[ -]fold\b"  # "95% CI", "5-fold"
    r"| (?:[kKM]|million)(?:\Z|[ ,])"  # a multiplier
    r"| ?(?:days?|h|hours?|m|mins?|minutes?),? [0-9]"  # a duration: "1 h 20 min"
)
_TOTAL_AND_PERCENTAGE = re.compile(r" ?/ ?(?P<total>[1-9][0-9]{0,14}) *\( *(?P<percent>[0-9]+(?:\.[0-9]+)?) ?%\)")
_TRAILING_SPLIT = re.compile(rf"%? ?\((?P<split>{'|'.join(sorted(_SPLITS))})\)", re.IGNORECASE)  # "0.9 (train)"

# -- The text before a number ------------------------------------------------------------------------------------------

# The separator between a name and its number.
_SEPARATOR = re.compile(
    r"(?P<remark> ?\([\w% -]{1,20}\)(?=\s*[=:]))?"  # as in "time (s): 3"
    r"(?: is| was)?"
    r"""['"]?"""  # the end of a quoted name
    r"(?:(?P<sign>\s*[=:])\s*|\s+|(?=\[))"  # a sign, or spaces, or nothing before a bracket
    rf"""(?:(?P<opening>['"\[#]|{_WRAPPER}) *)?\Z"""
)
_START_OF_RANGE = re.compile(r"\.[0-9]+:\Z")  # "mAP@0.5:", before "0.95"
_LAST_WORDS = re.compile(rf"(?<![\w./@-]){_WORD}(?: {_WORD}){{0,9}}\Z")
_WORD_OR_PATH = re.compile(r"[\w./-]+(?:'s)?")
_END_OF_TRAINING = re.compile(r"(?:finished|done|after) training|training (?:finished|done|completed?)", re.IGNORECASE)
_NAME_DELIMITER = re.compile("[ _./-]")
_SCORE_DELIMITER = re.compile("[^a-z0-9]")
_SPACES = re.compile(r"\s{3,}")
_LETTERS = re.compile("[a-z]+")

# -- Whole lines -------------------------------------------------------------------------------------------------------

_COUNT_IN_NAME = re.compile(r" (the|after|over) [0-9]+(?= [a-z ]{1,30}:)")  # "Accuracy on the 10000 test images:"
_TABLE_ROW = re.compile(r"\s*[|│] *(?P<name>[^\s|│]+(?: [^\s|│]+)*) *[|│] *(?P<value>[^\s|│]+) *[|│]\s*")
_OPTION = re.compile(" --[a-z]")
_SOURCE_CODE = re.compile(
    r" *[0-9]+ \| .*(?: = |;)"  # as compilers quote it, after a line number and a bar
    r"|\s(?:.*[;{]\Z|\s*for \()"  # indented, and with the punctuation of C
)
_COUNTER = re.compile(
    r"^\[(?P<at_start>[0-9]{1,15})\]\s"  # "[12] "
    r"|(?:^|[|\[]) *(?P<in_bar>[0-9]{1,15})(?:/ *[0-9]+[ \]]|it \[)"  # "| 12/400 ", "12it ["
)
_OBJECT = re.compile(r"""\s*\{\s*["'].*\}\s*\Z""")
_OBJECT_TOKEN = re.compile(
    r'"(?:[^"\\]|\\.)*"?'  # a string in double quotes
    r"|'(?:[^'\\]|\\.)*'?"  # a string in single quotes
    r"|[{}\[\],:]"  # punctuation
    r"""|[^\s"'{}\[\],:]+"""  # a number, or any other word
)
_NUMBER_IN_OBJECT = re.compile(rf"""(?:['"]|{_WRAPPER})?(?P<number>{_NUMBER})\.?['")]?""")


class LineNumbers(NamedTuple):
    """The numbers of one line."""

    metrics: dict[str, float]
    position: dict[Axis, float]  # finite
    counter: float | None = None  # a step without a name: "[12]" at the start of the line, or "12/400" in a bar
    skipped: tuple[str, ...] = ()  # the names whose values are ambiguous


class _Label(NamedTuple):
    """The name and context of a number, parsed from the text before it."""

    name: str = ""  # empty if the number has none
    axis: Axis | None = None
    split: str = ""  # a word such as "val", which applies to the rest of the line
    needs_split_prefix: bool = False  # whether to prefix this name with the line's split
    needs_fraction: bool = False  # "rmse:0.31" is a metric, but "main.c:12" and "localhost:80" are not.


def parse_line(line: str) -> LineNumbers:
    """Extract the metrics and training position (epoch, step) from a line of output without control characters.

    A name that repeats within the line gets a suffix. Names with ambiguous values are returned as skipped.
    """
    metrics: dict[str, float] = {}
    position: dict[Axis, float] = {}
    skipped = []
    numbers = _numbers_in_object(line) if _OBJECT.match(line) else _numbers_in_text(line)
    for name, axis, text in numbers:
        if not text:
            skipped.append(name)
            continue
        value = float(text.replace(",", ""))
        if axis is not None:
            if math.isfinite(value):
                position.setdefault(axis, value)
        elif name in metrics:
            second_name = name[: METRIC_NAME_CHARS_MAX - len(_REPEAT_SUFFIX)] + _REPEAT_SUFFIX
            metrics.setdefault(second_name, value)
        else:
            metrics[name] = value
    counter = None
    if metrics and "step" not in position:
        counter = _parse_counter(line)
    return LineNumbers(metrics, position, counter, tuple(skipped))


def _parse_counter(line: str) -> float | None:
    """Return a line's unnamed step counter: "[12]" at its start, or "12/400" in a progress bar."""
    match = _COUNTER.search(line)
    if match is None:
        return None
    return float(match["at_start"] or match["in_bar"])


def _numbers_in_text(line: str) -> Iterator[tuple[str, Axis | None, str]]:
    """Yield (name, axis, number text) for each labeled number in a line of output, such as "val loss: 0.31".

    `axis` is "epoch" or "step" for a training counter, and None for a metric. The text is empty if the value is
    ambiguous. Command lines and source code yield nothing.
    """
    if _OPTION.search(line) or _SOURCE_CODE.match(line):
        return
    if row := _TABLE_ROW.fullmatch(line):
        line = f"{row['name']}: {row['value']}"
    line = _COUNT_IN_NAME.sub(lambda match: f" {match[1]}", f" {line}")
    parts = _NUMBER_IN_TEXT.split(line)  # Gaps and numbers alternate, with a gap at each end.
    gaps = parts[::2]
    numbers = parts[1::2]

    has_trailing_splits = _TRAILING_SPLIT.match(gaps[-1]) is not None  # "acc: 0.9 (train) acc: 0.8 (test)"
    data_split = ""  # such as "train" or "test"
    end = 0  # of the current number in the line
    for number, (before, after) in zip(numbers, pairwise(gaps), strict=True):
        end += len(before) + len(number)
        label = _parse_label(before[-_CONTEXT_CHARS:])
        if has_trailing_splits:
            trailing = _TRAILING_SPLIT.match(after)
            data_split = trailing["split"] if trailing else ""
        elif label.split:
            data_split = label.split
        if not label.name or not _is_value(label, number, after):
            continue
        name = f"{data_split} {label.name}" if data_split and label.needs_split_prefix else label.name
        name = name[-METRIC_NAME_CHARS_MAX:]
        if label.axis is not None:
            yield name, label.axis, number
        elif _AMBIGUOUS.match(line, end):
            yield name, None, _parse_percentage(number, line[end:])
        else:
            name, value = _apply_unit(name, number, line[end:])
            yield name, None, value


def _is_value(label: _Label, number: str, after: str) -> bool:
    """Whether a number can be the value of its label, unlike a time, version, port or step duration.

    `after` is the text up to the next number.
    """
    if after == ":" or _CONTINUED.match(after):  # as in "12:30" and "1.2.3"
        return False
    if label.needs_fraction and number.isdigit():
        return False
    is_duration = label.axis is not None and after[:1].isalpha()  # "Step: 33ms"
    return not is_duration


def _apply_unit(name: str, number: str, rest: str) -> tuple[str, str]:
    """Return a metric's name and value such that values with different units never share a name unconverted.

    `rest` is the text after the number. Durations become seconds and sizes bytes, unless the name mentions a unit, as
    in "time_ms". Otherwise the unit is appended to the name, as in "speed (Gbit/s)", if it is not there already.
    """
    match = _UNIT.match(rest)
    if match is None or _NEXT_NAME.match(rest):
        return name, number
    unit = match["unit"]
    has_base_denominator = _UNIT_FACTORS.get(match["per"], 1) == 1  # "MB/s" and "ms/step", but not "MB/min"
    if unit in _UNIT_FACTORS and has_base_denominator and not _UNIT_OR_NAME.match(rest):
        named_factors = _named_factors(name, _DURATION_FACTORS if unit in _DURATION_FACTORS else _SIZE_FACTORS)
        if named_factors <= {1}:
            value = float(number.replace(",", "")) * _UNIT_FACTORS[unit]
            return name, f"{value:.15g}"  # without the rounding error of the product
        if named_factors == {_UNIT_FACTORS[unit]}:
            return name, number
    is_unit = unit in _UNIT_FACTORS or match["per"] or _OTHER_UNIT.fullmatch(unit)
    is_dimensionless = not _DIMENSIONLESS.isdisjoint(_SCORE_DELIMITER.split(name.lower()))
    if not is_unit or is_dimensionless:
        return name, number
    return f"{name} ({match['word']})"[-METRIC_NAME_CHARS_MAX:], number


def _named_factors(name: str, factors: dict[str, float]) -> set[float]:
    """Return the factors of those units in `factors` that a metric's name mentions."""
    words = set(_LETTERS.findall(name.lower())).difference(_AMBIGUOUS_IN_NAMES)
    return {factor for unit, factor in factors.items() if unit.lower() in words}


def _parse_percentage(count: str, rest: str) -> str:
    """Convert a logged ratio such as "9812/10000 (98%)" to its exact percentage, "98.12".

    `count` is the numerator and `rest` the text after it. Returns "" unless the printed percentage confirms this
    reading.
    """
    match = _TOTAL_AND_PERCENTAGE.match(rest)
    if match is None or not count.isdigit():
        return ""
    exact = 100 * float(count) / float(match["total"])
    is_confirmed = abs(exact - float(match["percent"])) < 1
    return str(exact) if is_confirmed else ""


@lru_cache(_CACHED_MAX)
def _parse_label(before: str) -> _Label:
    """Parse a number's name from the text between it and the previous number.

    Before "=" or ":", any words count as a name. Before a space, only known words such as "loss" or "epoch" do.
    """
    before = _SPACES.sub("  ", before)
    split = _last_split(before)
    nameless = _Label(split=split)
    separator = _SEPARATOR.search(before)
    if separator is None or _START_OF_RANGE.search(before):
        return nameless
    sign = separator["sign"]
    word_count = 1 if sign == "=" else _NAME_WORDS
    words = _select_name_words(_last_words(before[: separator.start()]), word_count)
    if not words:
        return nameless
    name = " ".join(words) + (separator["remark"] or "")
    if name == _LIGHTNING_VERSION:
        return nameless

    axis = _parse_axis(name)
    if axis is not None:
        needs_fraction = False
    elif separator["opening"] == "[":
        return nameless  # A bracket begins a list, except after an axis: "Epoch [3/10]".
    elif sign or _has_word(words[-1], _COMMON_METRICS):
        needs_fraction = separator[0] == ":"  # without a space, as in "localhost:80"
    elif _is_score(words[-1]):
        needs_fraction = True
    else:
        return nameless
    needs_split_prefix = not _has_word(name, _WITHOUT_SPLIT)
    return _Label(name, axis, split, needs_split_prefix, needs_fraction)


def _last_split(text: str) -> str:
    """Return the last dataset split named in the text, such as "train" or "val", or "" if there is none.

    "Finished training" and paths such as "data/test" do not count.
    """
    words: list[str] = _WORD_OR_PATH.findall(_END_OF_TRAINING.sub("", text))
    for word in reversed(words):
        if word.lower() in _SPLITS:
            return word
    return ""


def _last_words(text: str) -> list[str]:
    """Return the trailing words of `text`, which precedes a number, as candidates for that metric's name."""
    match = _LAST_WORDS.search(text)
    if match is None:
        return []
    words = [word for word in match[0].split(" ") if word not in _LOG_LEVELS]
    if match.start() == 0 and len(words) > 1:
        del words[0]  # the previous number's unit
    return words


def _select_name_words(words: list[str], count: int) -> list[str]:
    """Select a metric's name from the words before its number.

    The name is the last `count` words, extended to include an earlier qualifier ("best") or phrase ("Accuracy on the
    test set").
    """
    start = max(0, len(words) - count)
    if _parse_axis(" ".join(words[start:])):
        return words[start:]
    for index, word in enumerate(words[:start]):
        starts_phrase = _is_score(word) and words[index + 1] in _PREPOSITIONS  # "Accuracy on the test set"
        if starts_phrase or word.lower() in _QUALIFIERS:
            return words[index:]
    return words[start:]


def _has_word(name: str, words: frozenset[str]) -> bool:
    return not words.isdisjoint(_LETTERS.findall(name.lower()))


def _is_score(word: str) -> bool:
    """Whether a word contains the name of a well-known metric, as "val_f1" does."""
    return not _SCORES.isdisjoint(_NAME_DELIMITER.split(word.lower()))


@lru_cache(_CACHED_MAX)
def _parse_axis(name: str) -> Axis | None:
    """Return the axis for names such as "Epoch" and "global_step", but not "best_epoch" or "loss_step"."""
    *others, last = _NAME_DELIMITER.split(name.lower())
    if any(word in _NOT_AN_AXIS or word in _COMMON_METRICS for word in others):
        return None
    return _AXES.get(last)


def _numbers_in_object(line: str) -> Iterator[tuple[str, Axis | None, str]]:
    """Yield the name, axis (epoch, step or None) and text of each number in a line with a JSON object or Python dict.

    Nested names are joined with dots, and lists are skipped.
    """
    keys: list[str] = []  # the current key of each open object. Updated by slice, because braces may be unbalanced.
    open_lists = 0
    previous = ""
    for lexeme in _OBJECT_TOKEN.findall(line):
        if lexeme == "[":
            open_lists += 1
        elif lexeme == "]":
            open_lists -= 1
        elif open_lists:
            pass
        elif lexeme == "{":
            keys.append("")
        elif lexeme == "}":
            del keys[-1:]
        elif lexeme == ":":
            key = previous.strip("\"'")
            keys[-1:] = [key[-METRIC_NAME_CHARS_MAX:]]
        elif previous == ":" and (match := _NUMBER_IN_OBJECT.fullmatch(lexeme)):
            name = ".".join(keys[-_NESTED_MAX:])[-METRIC_NAME_CHARS_MAX:]
            if name.strip() and name.isprintable():
                yield name, _parse_axis(name), match["number"]
        previous = lexeme
