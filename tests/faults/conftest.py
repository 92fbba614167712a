"""Prints the fault matrix at the end of a run."""

import pytest

from tests.faults.table import TABLE, faults


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print one line per fault that ran, and one line per row for its omitted cells."""
    outcomes = {
        report.nodeid.partition("[")[2].removesuffix("]"): _outcome(report)
        for status in ("passed", "skipped", "failed", "error")
        for report in terminalreporter.stats.get(status, ())
        if "::test_cluster_keeps_its_invariants_under_injected_fault[" in report.nodeid
    }
    names = [name for name, _ in faults() if name in outcomes]
    is_whole_table = len(names) == len(list(faults()))
    terminalreporter.write_sep("=", "fault matrix")
    for row_name, row in TABLE.items():
        tried = [name for name in names if name.startswith(f"{row_name}-")]
        for name in tried:
            terminalreporter.write_line(f"{name:42} {outcomes[name]}", red=outcomes[name].startswith("FAILED"))
        omitted = [column for column, cell in row._asdict().items() if isinstance(cell, str)]
        if omitted and is_whole_table:
            terminalreporter.write_line(f"{row_name:42} omitted: {', '.join(omitted)}")
    if is_whole_table:
        terminalreporter.write_line("tests/faults/table.py gives the reason for each omitted cell.")


def _outcome(report: pytest.TestReport) -> str:
    if report.passed:
        return str(dict(report.user_properties)["outcome"])
    return "skipped" if report.skipped else "FAILED"
