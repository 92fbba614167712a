"""Renders the one-screen cluster overview that `taskd status` prints. Does no I/O."""

from __future__ import annotations

import textwrap
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import click

from taskd.cli.commands.node import outside_text
from taskd.cli.output import cells, clean, cut, duration_text, plural
from taskd.cli.problems import problem_texts
from taskd.schema.live import Failure, Live, LiveNode, LiveWait
from taskd.util.formats.natural_order import natural_key

BAR_CHARS = 10
SHORT_BAR_CHARS = 5  # The width of a bar where long bars do not fit.
GAP_CHARS = 3  # Spaces between two machines on one line.
SPEED_MIN = 1.0  # Tasks per second. Lower rates are not shown.
LISTED = 5  # How many problems, waits and failures are listed when the height is not limited.

SCREEN_LINES = 24
SCREEN_CHARS_MAX = 160
MACHINE_LINES_MIN = 12

Part = tuple[str, str | None]  # a text and its color

_HEALTH = {"ok": ("● healthy", "green"), "degraded": ("▲ degraded", "yellow"), "down": ("✗ down", "red")}


class _Machine(NamedTuple):
    node: LiveNode
    roles: str


def frame(live: Live, failures: list[Failure], width: int, height: int | None) -> list[str]:
    """Lay out the summary from `GET /v1/live` and the newest failures on at most `width` columns and `height` lines.

    Without a height, only the machines are limited to one screen.
    """
    listed = LISTED if height is None else height // 8
    machines = _machines(live)
    lines = _head(live, len(machines), width) + _problems(live, width, max(listed, 1))
    if live.health == "down":
        return lines[:height]
    lines += _load_lines(live, width)
    for block in (_wait_lines(live.waits[:listed], width), _failure_lines(failures[:listed], live.at, width)):
        lines += ["", *block] if block else []
    used_lines = len(lines) + 1
    rows = max(SCREEN_LINES - used_lines, MACHINE_LINES_MIN) if height is None else max(1, height - used_lines)
    return [*lines, "", *_machine_lines(machines, width, rows)][:height]


def _head(live: Live, machine_count: int, width: int) -> list[str]:
    """Render the first line: the cluster's health and its leader."""
    words = [""] if live.cluster == "default" else ["", f"cluster {clean(live.cluster)}"]
    if live.health != "down":
        words.append(plural(machine_count, "machine"))
    health = _HEALTH[live.health]
    if stuck := sum(wait.count for wait in live.waits if wait.never):
        text = f"{plural(stuck, 'task')} stuck"
        if live.health == "ok":
            health = (f"▲ {text}", "yellow")
        else:
            words.append(text)
    words.append(f"{clean(live.leader)} leads" if live.leader else "no leader")
    words.append(time.strftime("%H:%M:%S", time.localtime(live.at)))
    return [_line([health, ("   ".join(words), None)], width)]


def _machines(live: Live) -> list[_Machine]:
    """Return the machines to show, sorted by name. A scheduler and a worker with the same name are one machine.

    A stopped worker is omitted if a connected worker has its name.
    """
    connected = {node.name for node in live.nodes if node.state not in ("stopped", "lost")}
    workers = [node for node in live.nodes if node.state != "stopped" or node.name not in connected]
    machines = [_Machine(node, "scheduler, worker" if node.name in live.schedulers else "worker") for node in workers]
    for name in live.schedulers.keys() - {node.name for node in live.nodes}:
        state = "up" if live.schedulers[name] else "lost"
        machines.append(_Machine(LiveNode(node_id=0, name=name, state=state, slots=0, running=0, note=""), "scheduler"))
    return sorted(machines, key=lambda machine: natural_key(machine.node.name))


def _problems(live: Live, width: int, count_max: int) -> list[str]:
    """Render each problem with its advice, wrapped rather than truncated because the advice may be a command."""
    problems = problem_texts(live.problems, live.at)
    lines = []
    for problem in problems[:count_max]:
        lines += _wrapped(problem.text, width, "  ")
        lines += [click.style(line, dim=True) for line in _wrapped(problem.advice, width, "    ")]
    if len(problems) > count_max:
        lines += _wrapped(f"and {len(problems) - count_max:,} more: taskd doctor", width, "  ")
    return lines


def _wrapped(text: str, width: int, indent: str) -> list[str]:
    return textwrap.wrap(text, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)


def _load_lines(live: Live, width: int) -> list[str]:
    """Render the task counts and their resource usage."""
    counts = Counter[str]()
    for state, count in live.tasks.items():
        counts["running" if state in ("running", "cancelling") else "waiting"] += count
    texts = [f"{counts[word]:,} {word}" for word in ("running", "waiting") if counts[word]]
    if not texts:
        return ["no tasks are running or waiting"]
    if live.ended >= SPEED_MIN:
        texts.append(f"{live.ended:,.0f} finishing per second")
    return [_line([(f"tasks: {', '.join(texts)}", None)], width), *_resource_lines(live, width)]


def _resource_lines(live: Live, width: int) -> list[str]:
    """Render two lines with a bar per resource: the reserved amount, and below it the actual usage."""
    reserved = live.reserved
    measured = [name for name in ("cpus", "memory", "gpus") if name in reserved]
    names = []
    for name in dict.fromkeys([*measured, *reserved]):
        _, capacity = reserved[name]
        if capacity and name != "pids":
            names.append(name)
    needed = len("reserved") + sum(len(f"  {name}  100%") + BAR_CHARS for name in names)
    bar_chars = BAR_CHARS if needed <= width else SHORT_BAR_CHARS
    lines = []
    for title, amounts in (("reserved", reserved), ("used", live.used)):
        if amounts.keys() & names:
            bars = [part for name in names for part in _resource_gauge(name, amounts.get(name), bar_chars)]
            lines.append(_line([(f"{title:<8}", None), *bars], width))
    return lines


def _resource_gauge(name: str, amount: Sequence[float] | None, chars: int) -> Iterable[Part]:
    """Render a resource's name, bar and percentage. `amount` is (used, capacity); None gives blanks of equal width."""
    label = f"  {clean(name)} "
    if amount is None:
        return [(" " * (cells(label) + chars + len(" 100%")), None)]
    taken, capacity = amount
    return [(label, None), *_bar(taken, capacity, chars, "█░"), (f" {taken / capacity:<4.0%}", None)]


def _bar(taken: float, capacity: float, chars: int, signs: str) -> Iterable[Part]:
    """Render `used` out of `capacity` as a bar of `chars` characters. `glyphs` has the full and empty characters.

    Any amount above zero fills at least one character.
    """
    full = min(chars, max(round(chars * taken / capacity), int(taken > 0))) if capacity else 0
    return (signs[0] * full, "cyan"), (signs[1] * (chars - full), "bright_black")


def _wait_lines(waits: list[LiveWait], width: int) -> list[str]:
    """Render groups of waiting tasks, with their reasons. Tasks that can never start are "stuck"."""
    rows = []
    for wait in waits:
        word: Part = ("stuck", "red") if wait.never else ("waiting", "yellow")
        rows.append((word, f"{wait.count:,}", _subject(wait), wait.text))
    return _aligned_rows(rows, width)


def _subject(wait: LiveWait) -> str:
    """Return the label that follows a waiting group's count: its type, its queue, or just "tasks"."""
    if wait.type not in ("", "command"):
        return wait.type
    if wait.queue not in ("", "default"):
        return f"in queue {wait.queue}"
    return "task" if wait.count == 1 else "tasks"


def _failure_lines(failures: list[Failure], now_utc: float, width: int) -> list[str]:
    """Render groups of failed tasks: when the newest one failed, where, and why."""
    rows = []
    for failure in failures:
        nodes = failure.nodes
        machines = nodes[0] if len(nodes) == 1 else f"{len(nodes)} machines"
        where = f" on {machines}" if nodes else ""
        reason = failure.reason or failure.state.replace("_", " ")
        text = f"{duration_text(now_utc - failure.newest)} ago{cut(where, width // 4)}: {reason}"
        name = failure.name or failure.command or failure.type
        name += f" and {failure.count - 1:,} more" if failure.count > 1 else ""
        rows.append((("failed", "red"), f"{failure.count:,}", name, text))
    return _aligned_rows(rows, width)


def _aligned_rows(rows: Sequence[tuple[Part, str, str, str]], width: int) -> list[str]:
    """Lay out rows of a colored state, a count, a name and a reason in columns.

    A reason that does not fit moves to at most two lines below its row.
    """
    count_chars = max((len(count) for _, count, _, _ in rows), default=0)
    name_chars = _widest((name for _, _, name, _ in rows), width * 3 // 2)
    lines = []
    for (word, colour), count, name, text in rows:
        head = f"{word:<7} "
        rest = f"{count:>{count_chars}} {_cell(name, name_chars)}  {clean(text)}"
        below = []
        if cells(head + rest) > width:
            rest = f"{count:>{count_chars}} {clean(name)}"
            first, *others = _wrapped(clean(text), max(width, 3), "  ") or [""]
            below = [first, "  " + " ".join(map(str.strip, others))] if others else [first]
        lines += [_line([(head, colour), (rest, None)], width), *(cut(line, width) for line in below)]
    return lines


def _machine_lines(machines: list[_Machine], width: int, rows: int) -> list[str]:
    """Lay out the machines on at most `rows` lines: as a table if that fits, otherwise several on each line.

    If some machines must still be omitted, those with a note are shown first.
    """
    nodes = [machine.node for machine in machines]
    name_chars = _widest((node.name for node in nodes), width)
    if not nodes:
        return ["no machine runs tasks"]
    if len(nodes) < rows:
        return _machine_table(machines, max(name_chars, len("MACHINE")), width)
    digits = max(len(str(node.running)) for node in nodes)
    machine_chars = name_chars + digits + BAR_CHARS + 4
    columns = max(1, (min(width, SCREEN_CHARS_MAX) + GAP_CHARS) // (machine_chars + GAP_CHARS))
    head = [_line([("MACHINES AND THEIR RUNNING TASKS", "bright_black")], width)] if rows > 2 else []
    rows -= len(head)
    more = []
    if len(nodes) > rows * columns:
        shown = (rows - 1) * columns
        more = [f"and {len(nodes) - shown:,} more: taskd node list"]
        nodes = sorted(nodes, key=lambda node: not _notes(node))[:shown]
    texts = [
        _line(_compact_machine(node, name_chars, digits), min(machine_chars, width), is_padded=True) for node in nodes
    ]
    return head + [(" " * GAP_CHARS).join(texts[at : at + columns]) for at in range(0, len(texts), columns)] + more


def _machine_table(machines: list[_Machine], name_chars: int, width: int) -> list[str]:
    """Render a header and one line per machine: its roles, tasks, measured load, notes and users."""
    role_chars = max(len(machine.roles) for machine in machines) + 2
    note_chars = max(sum(cells(text) + 2 for text, _ in _notes(node)) for node, _ in machines)
    number_headings = "RUNNING   CPU  MEMORY"
    if name_chars + 2 + role_chars + len(number_headings) + note_chars > width:
        role_chars = 0  # Omit the ROLES column to make space for the notes.
    has_users = len({owner for node, _ in machines for owner in node.owners}) > 1
    lines = [
        _line([(f"{'MACHINE':<{name_chars}}  {_cell('ROLES', role_chars)}{number_headings}", "bright_black")], width)
    ]
    for node, its_roles in machines:
        running = "-" if its_roles == "scheduler" else f"{node.running:,}"
        load = f"{_percent(node.used.get('cpus')):>4}  {_percent(node.used.get('memory')):>6}"
        parts: list[Part] = [
            (f"{_cell(node.name, name_chars)}  {_cell(its_roles, role_chars)}{running:>7}  {load}", None)
        ]
        for text, colour in _notes(node):
            parts += [("  ", None), (text, colour)]
        if has_users and node.owners:
            parts.append(("  " + ", ".join(f"{count} of {clean(owner)}" for owner, count in node.owners.items()), None))
        lines.append(_line(parts, width))
    return lines


def _percent(part: float | None) -> str:
    return "" if part is None else f"{part:.0%}"


def _notes(node: LiveNode) -> list[Part]:
    """Return the reasons why a machine, or one of its GPUs, is not accepting new tasks."""
    notes: list[Part] = []
    if node.state != "up":
        text = ": ".join(filter(None, (node.state, clean(node.note))))
        notes.append((text, "red" if node.state == "lost" else "yellow"))
    elif node.note:
        notes.append((clean(node.note), None))
    if node.gpus_outside:
        notes.append((outside_text(node.gpus_outside), "yellow"))
    return notes


def _compact_machine(node: LiveNode, name_chars: int, digits: int) -> Iterable[Part]:
    """Render a machine compactly: its name, running task count, and its first note or else a bar of its slots."""
    yield f"{_cell(node.name, name_chars)}  {node.running:>{digits}}  ", None
    yield from _notes(node)[:1] or _bar(node.running, node.slots, min(node.slots, BAR_CHARS), "■□")


def _widest(texts: Iterable[str], width: int) -> int:
    """Return the width of a name column, capped so that very long names leave space for the other columns."""
    return min(max((cells(clean(text)) for text in texts), default=0), width // 3)


def _cell(text: str, width: int) -> str:
    """Sanitize text, and truncate or pad it to exactly `width` columns."""
    text = cut(clean(text), width)
    return text + " " * (width - cells(text))


def _line(parts: Iterable[Part], width: int, is_padded: bool = False) -> str:
    """Join colored parts into one line, truncated to `width`."""
    line = ""
    for text, colour in parts:
        shown = cut(text, width)
        width -= cells(shown)
        line += click.style(shown, fg=colour) if colour and shown else shown
    return line + " " * width if is_padded else line.rstrip()
