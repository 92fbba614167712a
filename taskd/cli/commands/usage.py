"""taskd usage: the resources used by each user, queue or machine."""

import sys
import time

import click
from msgspec.structs import astuple

from taskd.cli.csv_output import print_csv
from taskd.cli.output import plural, print_json, print_table, sanitize, warn, wrap_for_terminal
from taskd.cli.parameters import ParsedType
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.schema.usage import UsageReport, UsageRow
from taskd.util.formats.values import format_instant, parse_past_time_utc

HEADINGS = ("TASKS", "ATTEMPTS", "CPU HOURS", "USED", "GPU HOURS", "GiB HOURS", "AT PEAK")


def _parse_past_time(text: str) -> str:
    """Convert the value of --since or --until to the text that the API takes. Raises ValueError."""
    text = endpoints.format_past_time(text)
    parse_past_time_utc(text, time.time())  # Only validates the text.
    return text


PAST_TIME = ParsedType("time", _parse_past_time)


@click.command(
    "usage",
    epilog="""\b
Examples:
  taskd usage --since 30d
  taskd usage --since 12h --by machine
  taskd usage --since 2026-03-01 --until 2026-04-01 --csv > march.csv

\b
CPU HOURS, GPU HOURS and GiB HOURS (of memory) are what tasks have reserved.
USED is their measured CPU time, and AT PEAK their peak memory times their
hours. Both are measured only for commands that have exited. Short tasks are
deleted after finished_age_max, 7d by default, and then no longer count.""",
)
@click.option("--since", type=PAST_TIME, default="7d", show_default=True, help="How long ago, or a date or time.")
@click.option("--until", type=PAST_TIME, help="How long ago, or a date or time. Default: now.")
@click.option(
    "--by",
    type=click.Choice(["user", "queue", "machine"]),
    default="user",
    show_default=True,
    help="How to group the rows.",
)
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV, with exact numbers and without the total.")
@click.option("--json", "as_json", is_flag=True, help="Print the report as JSON.")
@pass_session
def usage(session: Session, *, since: str, until: str | None, by: str, as_csv: bool, as_json: bool) -> None:
    """Show the CPU hours, GPU hours and memory of each user, queue or machine."""
    if as_csv and as_json:
        raise click.UsageError("--csv and --json cannot be combined: pass only one")
    report = session.read(endpoints.usage(since, until, by), UsageReport)
    if as_json:
        print_json(report)
    elif as_csv:
        _print_csv(report)
    else:
        _print_table(report)
    sys.stdout.flush()
    for warning in report.warnings:
        warn(sanitize(warning))


def _print_csv(report: UsageReport) -> None:
    """Print the report as CSV. The first column, `name`, is titled after the grouping: user, queue or machine."""
    print_csv([[report.by, *UsageRow.__struct_fields__[1:]]])
    print_csv([sanitize(row.name), *astuple(row)[1:]] for row in report.rows)


def _print_table(report: UsageReport) -> None:
    period = f"from {format_instant(report.since, None)} to {format_instant(report.until, None)}"
    if not report.rows:
        click.echo(f"no task ran {period}")
        return
    total = report.total
    rows = [*report.rows, total] if len(report.rows) > 1 else report.rows
    heading = report.by.upper()
    click.echo(period)
    print_table([heading, *HEADINGS], [_row_cells(row) for row in rows], flexible=[heading], optional=["ATTEMPTS"])
    if total.cpu_unknown_attempts or total.memory_unknown_attempts:
        text = (
            f"* Of {plural(total.attempts, 'attempt')}, CPU time is unknown for {total.cpu_unknown_attempts:,} "
            f"and memory for {total.memory_unknown_attempts:,}. Only commands that have exited are measured, "
            "and a very small memory peak may be missed."
        )
        click.echo(wrap_for_terminal(text, "  "))


def _row_cells(row: UsageRow) -> list[str]:
    return [
        sanitize(row.name),
        f"{row.tasks:,}",
        f"{row.attempts:,}",
        _hours_text(row.cpu_hours_reserved),
        _measured_hours_text(row.cpu_hours_used, row.cpu_unknown_attempts),
        _hours_text(row.gpu_hours_reserved),
        _hours_text(row.memory_gib_hours_reserved),
        _measured_hours_text(row.memory_gib_hours_used, row.memory_unknown_attempts),
    ]


def _hours_text(hours: float) -> str:
    if not hours:
        return "0"
    return "<0.01" if hours < 0.01 else f"{hours:,.2f}"


def _measured_hours_text(hours: float | None, unknown_attempts: int) -> str:
    """Format hours, with a footnote mark if some attempts were not measured."""
    text = "unknown" if hours is None else _hours_text(hours)
    return f"{text}*" if unknown_attempts else text
