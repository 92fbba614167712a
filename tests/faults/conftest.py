"""Prints the fault matrices at the end of a run."""

import pytest

from tests.faults.call_table import CALL_TABLE
from tests.faults.table import TABLE, Row, faults


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    _print_matrix(terminalreporter, TABLE, "sweeps", "table.py")
    _print_matrix(terminalreporter, CALL_TABLE, "calls", "call_table.py")


def _print_matrix(terminalreporter: pytest.TerminalReporter, table: dict[str, Row], workload: str, file: str) -> None:
    """Print one line per fault that ran, and one line per row for its omitted cells."""
    outcomes = {
        report.nodeid.partition("[")[2].removesuffix("]"): _outcome(report)
        for status in ("passed", "skipped", "failed", "error")
        for report in terminalreporter.stats.get(status, ())
        if f"::test_{workload}_under_injected_fault[" in report.nodeid
    }
    names = [name for name, _ in faults(table) if name in outcomes]
    if not names:
        return
    is_whole_table = len(names) == len(list(faults(table)))
    terminalreporter.write_sep("=", f"fault matrix: {workload}")
    for row_name, row in table.items():
        tried = [name for name in names if name.startswith(f"{row_name}-")]
        for name in tried:
            terminalreporter.write_line(f"{name:42} {outcomes[name]}", red=outcomes[name].startswith("FAILED"))
        omitted = [column for column, cell in row._asdict().items() if isinstance(cell, str)]
        if omitted and is_whole_table:
            terminalreporter.write_line(f"{row_name:42} omitted: {', '.join(omitted)}")
    if is_whole_table:
        terminalreporter.write_line(f"tests/faults/{file} gives the reason for each omitted cell.")


def _outcome(report: pytest.TestReport) -> str:
    if report.passed:
        return str(dict(report.user_properties)["outcome"])
    return "skipped" if report.skipped else "FAILED"
