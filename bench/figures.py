"""Prints and saves benchmark figures, each with a baseline measured in the same run."""

import argparse
import json
import os
import platform
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from msgspec import Struct, to_builtins
from rich.console import Console
from rich.table import Table

RESULTS = Path(__file__).parent / "results"


class Figure(Struct):
    """A measured value. `ceiling` is the baseline to compare it with, measured in the same run."""

    name: str
    value: float
    unit: str
    ceiling: float | None = None
    ceiling_name: str = ""


def time_call(function: Callable[..., object], *arguments: object) -> float:
    """Call `function` and return the elapsed seconds."""
    started_at = time.perf_counter()
    function(*arguments)
    return time.perf_counter() - started_at


def format_value(value: float) -> str:
    if isinstance(value, int):
        return f"{value:,}"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:,.1f}" if abs(value) >= 10 else f"{value:,.2f}"


def print_table(title: str, figures: list[Figure]) -> None:
    table = Table(title=f"{title}: {os.cpu_count()} CPUs, Python {platform.python_version()}", title_justify="left")
    table.add_column("figure", no_wrap=True)
    table.add_column("value", justify="right", no_wrap=True)
    table.add_column("in the same run", no_wrap=True)
    for figure in figures:
        comparison = ""
        if figure.ceiling == 0:
            comparison = f"{figure.ceiling_name} 0"
        elif figure.ceiling is not None:
            times = figure.value / figure.ceiling
            share = f", {100 * times:.0f} % of it" if figure.unit == "/s" else f", {format_value(times)} times that"
            comparison = f"{figure.ceiling_name} {format_value(figure.ceiling)}{share}"
        table.add_row(figure.name, f"{format_value(figure.value)} {figure.unit}", comparison)
    Console(file=sys.stdout, width=None if sys.stdout.isatty() else 120).print(table)


def save_json(figures: list[Figure], path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(to_builtins(figures), indent=2) + "\n")


def main(module: str, description: str, parts: Sequence[Callable[[Path, float], Iterator[Figure]]]) -> None:
    """Run a benchmark's command line. Each part is called with a temporary directory and the scale."""
    by_name = {part.__name__: part for part in parts}
    parser = argparse.ArgumentParser(prog=f"python -m bench.{module}", description=description)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"which of {', '.join(by_name)} (default: all)")
    parser.add_argument("--scale", type=float, default=1.0, help="scale factor for the number of tasks (default 1)")
    parser.add_argument("--json", type=Path, default=RESULTS / f"{module}.json", help="output file for the results")
    parser.add_argument("--directory", type=Path, help="where the daemons keep their state (default: a temporary one)")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(by_name):
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    results: list[Figure] = []
    for name in options.parts or by_name:
        with tempfile.TemporaryDirectory(prefix="taskd-bench-", dir=options.directory) as directory:
            for figure in by_name[name](Path(directory), options.scale):
                results.append(figure)
                print(f"{figure.name}: {format_value(figure.value)} {figure.unit}", file=sys.stderr)
    print_table("taskd, fsync and TLS on", results)
    save_json(results, options.json)
