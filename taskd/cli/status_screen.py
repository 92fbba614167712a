"""Renders the one-screen cluster overview that `taskd status` prints. Does no I/O."""

import textwrap
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import click

from taskd.cli.commands.node import gpus_used_outside_text
from taskd.cli.output import display_width, duration_text, plural, sanitize, truncate
from taskd.cli.problems import problem_texts
from taskd.schema.live import Failure, Live, LiveNode, LiveWait
from taskd.util.formats.natural_order import natural_key

BAR_CHARS = 10
SHORT_BAR_CHARS = 5  # The width of a bar where long bars do not fit.
GAP_CHARS = 3  # Spaces between two machines on one line.
SPEED_MIN = 1.0  # Tasks per second. Lower rates are not shown.
ITEMS_LISTED_MAX = 5  # How many problems, waits and failures are listed when the height is not limited.

SCREEN_LINES = 24
SCREEN_CHARS_MAX = 160
MACHINE_LINES_MIN = 12

StyledText = tuple[str, str | None]  # a text and its color

_HEALTH = {"ok": ("● healthy", "green"), "degraded": ("▲ degraded", "yellow"), "down": ("✗ down", "red")}


class _Machine(NamedTuple):
    node: LiveNode
    roles: str


def render_frame(live: Live, failures: list[Failure], width: int, height: int | None) -> list[str]:
    """Lay out the summary from `GET /v1/live` and the latest failures on at most `width` columns and `height` lines.

    Without a height, only the machines are limited to one screen.
    """
    listed = ITEMS_LISTED_MAX if height is None else height // 8
    machines = _list_machines(live)
    lines = _header_lines(live, len(machines), width) + _problem_lines(live, width, max(listed, 1))
    if live.health == "down":
        return lines[:height]
    lines += _load_lines(live, width)
    for block in (_wait_lines(live.waits[:listed], width), _failure_lines(failures[:listed], live.at, width)):
        lines += ["", *block] if block else []
    used_lines = len(lines) + 1
    rows = max(SCREEN_LINES - used_lines, MACHINE_LINES_MIN) if height is None else max(1, height - used_lines)
    return [*lines, "", *_machine_lines(machines, width, rows)][:height]


def _header_lines(live: Live, machine_count: int, width: int) -> list[str]:
    """Render the first line: the cluster's health and its leader."""
    fields = [""] if live.cluster == "default" else ["", f"cluster {sanitize(live.cluster)}"]
    if live.health != "down":
        fields.append(plural(machine_count, "machine"))
    health = _HEALTH[live.health]
    if stuck := sum(wait.count for wait in live.waits if wait.never):
        text = f"{plural(stuck, 'task')} stuck"
        if live.health == "ok":
            health = (f"▲ {text}", "yellow")
        else:
            fields.append(text)
    fields.append(f"{sanitize(live.leader)} leads" if live.leader else "no leader")
    fields.append(time.strftime("%H:%M:%S", time.localtime(live.at)))
    return [_render_line([health, ("   ".join(fields), None)], width)]


def _list_machines(live: Live) -> list[_Machine]:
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


def _problem_lines(live: Live, width: int, count_max: int) -> list[str]:
    """Render each problem with its advice, wrapped rather than truncated because the advice may be a command."""
    problems = problem_texts(live.problems, live.at)
    lines = []
    for problem in problems[:count_max]:
        lines += _wrap_lines(problem.text, width, "  ")
        lines += [click.style(line, dim=True) for line in _wrap_lines(problem.advice, width, "    ")]
    if len(problems) > count_max:
        lines += _wrap_lines(f"and {len(problems) - count_max:,} more: taskd doctor", width, "  ")
    return lines


def _wrap_lines(text: str, width: int, indent: str) -> list[str]:
    return textwrap.wrap(text, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)


def _load_lines(live: Live, width: int) -> list[str]:
    """Render the task counts and their resource usage."""
    counts = Counter[str]()
    for state, count in live.tasks.items():
        counts["running" if state in ("running", "cancelling") else "waiting"] += count
    texts = [f"{counts[state]:,} {state}" for state in ("running", "waiting") if counts[state]]
    if not texts:
        return ["no tasks are running or waiting"]
    if live.ended >= SPEED_MIN:
        texts.append(f"{live.ended:,.0f} finishing per second")
    return [_render_line([(f"tasks: {', '.join(texts)}", None)], width), *_resource_lines(live, width)]


def _resource_lines(live: Live, width: int) -> list[str]:
    """Render two lines with a bar per resource: the reserved amount, and below it the actual usage."""
    reserved = live.reserved
    measured = [name for name in ("cpus", "memory", "gpus") if name in reserved]
    names = []
    for name in dict.fromkeys([*measured, *reserved]):
        _, capacity = reserved[name]
        if capacity and name != "pids":
            names.append(name)
    required_chars = len("reserved") + sum(len(f"  {name}  100%") + BAR_CHARS for name in names)
    bar_chars = BAR_CHARS if required_chars <= width else SHORT_BAR_CHARS
    lines = []
    for title, amounts in (("reserved", reserved), ("used", live.used)):
        if amounts.keys() & names:
            bars = [part for name in names for part in _resource_gauge(name, amounts.get(name), bar_chars)]
            lines.append(_render_line([(f"{title:<8}", None), *bars], width))
    return lines


def _resource_gauge(name: str, amount: Sequence[float] | None, chars: int) -> Iterable[StyledText]:
    """Render a resource's name, bar and percentage. `amount` is (used, capacity); None gives blanks of equal width."""
    label = f"  {sanitize(name)} "
    if amount is None:
        return [(" " * (display_width(label) + chars + len(" 100%")), None)]
    used, capacity = amount
    return [(label, None), *_bar(used, capacity, chars, "█░"), (f" {used / capacity:<4.0%}", None)]


def _bar(used: float, capacity: float, chars: int, glyphs: str) -> Iterable[StyledText]:
    """Render `used` out of `capacity` as a bar of `chars` characters. `glyphs` has the full and empty characters.

    Any amount above zero fills at least one character.
    """
    full = min(chars, max(round(chars * used / capacity), int(used > 0))) if capacity else 0
    return (glyphs[0] * full, "cyan"), (glyphs[1] * (chars - full), "bright_black")


def _wait_lines(waits: list[LiveWait], width: int) -> list[str]:
    """Render groups of waiting tasks, with their reasons. Tasks that can never start are "stuck"."""
    rows = []
    for wait in waits:
        status: StyledText = ("stuck", "red") if wait.never else ("waiting", "yellow")
        rows.append((status, f"{wait.count:,}", _wait_subject(wait), wait.text))
    return _aligned_rows(rows, width)


def _wait_subject(wait: LiveWait) -> str:
    """Return the label that follows a waiting group's count: its type, its queue, or just "tasks"."""
    if wait.type not in ("", "command"):
        return wait.type
    if wait.queue not in ("", "default"):
        return f"in queue {wait.queue}"
    return "task" if wait.count == 1 else "tasks"


def _failure_lines(failures: list[Failure], now_utc: float, width: int) -> list[str]:
    """Render groups of failed tasks: when the latest one failed, where, and why."""
    rows = []
    for failure in failures:
        nodes = failure.nodes
        machines = nodes[0] if len(nodes) == 1 else f"{len(nodes)} machines"
        location = f" on {machines}" if nodes else ""
        reason = failure.reason or failure.state.replace("_", " ")
        text = f"{duration_text(now_utc - failure.newest)} ago{truncate(location, width // 4)}: {reason}"
        name = failure.name or failure.command or failure.type
        name += f" and {failure.count - 1:,} more" if failure.count > 1 else ""
        rows.append((("failed", "red"), f"{failure.count:,}", name, text))
    return _aligned_rows(rows, width)


def _aligned_rows(rows: Sequence[tuple[StyledText, str, str, str]], width: int) -> list[str]:
    """Lay out rows of a colored state, a count, a name and a reason in columns.

    A reason that does not fit moves to at most two lines below its row.
    """
    count_chars = max((len(count) for _, count, _, _ in rows), default=0)
    name_chars = _name_column_width((name for _, _, name, _ in rows), width * 3 // 2)
    lines = []
    for (status, color), count, name, text in rows:
        head = f"{status:<7} "
        rest = f"{count:>{count_chars}} {_fit_cell(name, name_chars)}  {sanitize(text)}"
        overflow_lines = []
        if display_width(head + rest) > width:
            rest = f"{count:>{count_chars}} {sanitize(name)}"
            first, *others = _wrap_lines(sanitize(text), max(width, 3), "  ") or [""]
            overflow_lines = [first, "  " + " ".join(map(str.strip, others))] if others else [first]
        lines += [
            _render_line([(head, color), (rest, None)], width),
            *(truncate(line, width) for line in overflow_lines),
        ]
    return lines


def _machine_lines(machines: list[_Machine], width: int, rows: int) -> list[str]:
    """Lay out the machines on at most `rows` lines: as a table if that fits, otherwise several on each line.

    If some machines must still be omitted, those with a note are shown first.
    """
    nodes = [machine.node for machine in machines]
    name_chars = _name_column_width((node.name for node in nodes), width)
    if not nodes:
        return ["no machine runs tasks"]
    if len(nodes) < rows:
        return _machine_table(machines, max(name_chars, len("MACHINE")), width)
    digits = max(len(str(node.running + node.calls)) for node in nodes)
    machine_chars = name_chars + digits + BAR_CHARS + 4
    columns = max(1, (min(width, SCREEN_CHARS_MAX) + GAP_CHARS) // (machine_chars + GAP_CHARS))
    head = [_render_line([("MACHINES AND THEIR RUNNING TASKS", "bright_black")], width)] if rows > 2 else []
    rows -= len(head)
    more = []
    if len(nodes) > rows * columns:
        shown = (rows - 1) * columns
        more = [f"and {len(nodes) - shown:,} more: taskd node list"]
        nodes = sorted(nodes, key=lambda node: not _node_notes(node))[:shown]
    texts = [
        _render_line(_compact_machine(node, name_chars, digits), min(machine_chars, width), is_padded=True)
        for node in nodes
    ]
    return (
        head
        + [(" " * GAP_CHARS).join(texts[start : start + columns]) for start in range(0, len(texts), columns)]
        + more
    )


def _machine_table(machines: list[_Machine], name_chars: int, width: int) -> list[str]:
    """Render a header and one line per machine: its roles, tasks, measured load, notes and users."""
    role_chars = max(len(machine.roles) for machine in machines) + 2
    note_chars = max(sum(display_width(text) + 2 for text, _ in _node_notes(node)) for node, _ in machines)
    number_headings = "RUNNING   CPU  MEMORY"
    if name_chars + 2 + role_chars + len(number_headings) + note_chars > width:
        role_chars = 0  # Omit the ROLES column to make space for the notes.
    has_users = len({owner for node, _ in machines for owner in node.owners}) > 1
    lines = [
        _render_line(
            [(f"{'MACHINE':<{name_chars}}  {_fit_cell('ROLES', role_chars)}{number_headings}", "bright_black")], width
        )
    ]
    for node, roles in machines:
        running = "-" if roles == "scheduler" else f"{node.running + node.calls:,}"
        load = f"{_percent_text(node.used.get('cpus')):>4}  {_percent_text(node.used.get('memory')):>6}"
        parts: list[StyledText] = [
            (f"{_fit_cell(node.name, name_chars)}  {_fit_cell(roles, role_chars)}{running:>7}  {load}", None)
        ]
        for text, color in _node_notes(node):
            parts += [("  ", None), (text, color)]
        if has_users and node.owners:
            parts.append(
                ("  " + ", ".join(f"{count} of {sanitize(owner)}" for owner, count in node.owners.items()), None)
            )
        lines.append(_render_line(parts, width))
    return lines


def _percent_text(fraction: float | None) -> str:
    return "" if fraction is None else f"{fraction:.0%}"


def _node_notes(node: LiveNode) -> list[StyledText]:
    """Return the reasons why a machine, or one of its GPUs, is not accepting new tasks."""
    notes: list[StyledText] = []
    if node.state != "up":
        text = ": ".join(filter(None, (node.state, sanitize(node.note))))
        notes.append((text, "red" if node.state == "lost" else "yellow"))
    elif node.note:
        notes.append((sanitize(node.note), None))
    if node.gpus_outside:
        notes.append((gpus_used_outside_text(node.gpus_outside), "yellow"))
    return notes


def _compact_machine(node: LiveNode, name_chars: int, digits: int) -> Iterable[StyledText]:
    """Render a machine compactly: its name, running task count, and its first note or else a bar of its slots."""
    yield f"{_fit_cell(node.name, name_chars)}  {node.running + node.calls:>{digits}}  ", None
    yield from _node_notes(node)[:1] or _bar(node.running, node.slots, min(node.slots, BAR_CHARS), "■□")


def _name_column_width(texts: Iterable[str], width: int) -> int:
    """Return the width of a name column, capped so that very long names leave space for the other columns."""
    return min(max((display_width(sanitize(text)) for text in texts), default=0), width // 3)


def _fit_cell(text: str, width: int) -> str:
    """Sanitize text, and truncate or pad it to exactly `width` columns."""
    text = truncate(sanitize(text), width)
    return text + " " * (width - display_width(text))


def _render_line(parts: Iterable[StyledText], width: int, is_padded: bool = False) -> str:
    """Join colored parts into one line, truncated to `width`."""
    line = ""
    for text, color in parts:
        shown = truncate(text, width)
        width -= display_width(shown)
        line += click.style(shown, fg=color) if color and shown else shown
    return line + " " * width if is_padded else line.rstrip()
