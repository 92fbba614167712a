"""A pytest plugin for the two modes of the release gate, which make passes on as environment variables.

With STRICT=1, a skipped test fails unless its reason starts with NOT_APPLICABLE.
Tests marked `weekly` run only with WEEKLY=1.
"""

import os
from collections.abc import Collection, Generator

import pytest

IS_STRICT = os.environ.get("STRICT") == "1"
IS_WEEKLY = os.environ.get("WEEKLY") == "1"
# For skips that no missing tool causes, such as a permission check that cannot fail for root.
NOT_APPLICABLE = "not applicable: "


def weekly_except(sample: Collection[object], cases: Collection[object]) -> list[object]:
    """Return cases for `pytest.mark.parametrize`, with all but those in `sample` marked as weekly."""
    assert all(case in cases for case in sample), sample
    return [pytest.param(case, marks=() if case in sample else pytest.mark.weekly) for case in cases]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not IS_WEEKLY:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("weekly")])
        items[:] = [item for item in items if not item.get_closest_marker("weekly")]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_if_skipped(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_if_skipped(report)
    return report


def _fail_if_skipped(report: pytest.TestReport | pytest.CollectReport) -> None:
    if IS_STRICT and report.skipped and NOT_APPLICABLE not in report.longreprtext:
        report.outcome = "failed"
        report.longrepr = f"STRICT=1 forbids this skip: {report.longreprtext}"
