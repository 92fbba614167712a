"""The audit log: record format, rotation, and the data that it must never contain."""

import json
import logging
import os
from pathlib import Path
from typing import Any

import pytest

from taskd.api.service import ApiRequest, ApiResponse, Caller
from taskd.core.effects import ReportForgery
from taskd.daemon.audit import AuditLog
from taskd.protocol.messages import AttemptKey, Term

NOW_UTC = 1_800_000_000.25


def record(audit: AuditLog, path: str = "/v1/tasks", status: int = 200, method: str = "POST") -> None:
    caller = Caller("ann", False)
    request = ApiRequest(method, path, {"wait": "5"}, caller, b"secret body", source="pid 7 uid 1000")
    audit.record(request, ApiResponse(status, audit_note="submitted 1" if status < 400 else ""), NOW_UTC)


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_audit_record_has_user_and_action_but_not_request_body(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    record(AuditLog(path, 1 << 20))
    (line,) = lines(path)
    assert line == {
        "at": "2027-01-15T08:00:00.250+00:00", "user": "ann", "is_admin": False, "source": "pid 7 uid 1000",
        "method": "POST", "path": "/v1/tasks", "status": 200, "query": {"wait": "5"}, "did": "submitted 1",
    }  # fmt: skip
    assert "secret" not in path.read_text()
    assert path.stat().st_mode & 0o777 == 0o640 & ~_umask()


def test_audit_records_of_spoofed_task_results_are_rate_limited_per_worker(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    audit = AuditLog(path, 1 << 20)
    key = AttemptKey(bytes(16), 2, Term(7, 1, 5), 9, b"x" * 16)
    for worker in (11, 11, 12):
        audit.record_forgery(ReportForgery(worker, "Finished", key, 3))
    assert [(line["source"], line["method"], line["status"]) for line in lines(path)] == [
        ("node 11", "Finished", 403), ("node 12", "Finished", 403)
    ]  # fmt: skip
    assert key.fence in lines(path)[0]["did"]
    assert key.signature.decode() not in path.read_text()


def _umask() -> int:
    mask = os.umask(0)
    os.umask(mask)
    return mask


def test_audit_log_appends_and_rotates_to_one_backup(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    record(AuditLog(path, 1 << 20))
    size = path.stat().st_size
    audit = AuditLog(path, 2 * size)
    record(audit)
    assert len(lines(path)) == 2
    for _ in range(3):
        record(audit)
    assert len(lines(path)) == 1
    assert len(lines(tmp_path / "audit.log.1")) == 2
    assert sorted(file.name for file in tmp_path.iterdir()) == ["audit.log", "audit.log.1"]


def test_moved_audit_log_is_recreated_after_reload(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    audit = AuditLog(path, 1 << 20)
    record(audit)
    path.rename(tmp_path / "moved")
    record(audit)
    assert len(lines(tmp_path / "moved")) == 2
    audit.close()
    record(audit)
    assert len(lines(path)) == 1


def test_write_failure_is_logged_once_and_not_raised(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    audit = AuditLog(tmp_path / "audit.log", 1 << 20)
    audit.close()
    audit._fd = os.open("/dev/full", os.O_WRONLY)
    with caplog.at_level(logging.INFO, "taskd"):
        record(audit)
        record(audit)
    assert [it.message for it in caplog.records] == ["cannot write the audit file"]


def test_actions_other_than_submit_also_go_to_daemon_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    audit = AuditLog(tmp_path / "audit.log", 0)
    with caplog.at_level(logging.INFO, "taskd"):
        record(audit)
        record(audit, "/v1/nodes/7/drain")
        record(audit, "/v1/tasks/cancel", status=403)
        record(audit, "/v1/backup", method="GET")
        record(audit, "/v1/backup", status=403, method="GET")
    assert [it.message for it in caplog.records] == [
        "ann submitted 1",
        "ann was refused POST /v1/tasks/cancel",
        "ann submitted 1",
        "ann was refused GET /v1/backup",
    ]
    assert not list(tmp_path.iterdir())


def test_request_that_fails_after_taking_effect_is_not_logged_as_rejected(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    request = ApiRequest("DELETE", "/v1/node/services/shop", {}, Caller("ann", False))
    drain_timed_out = ApiResponse(409, audit_note="deregistered the service shop")
    with caplog.at_level(logging.INFO, "taskd"):
        AuditLog(tmp_path / "audit.log", 0).record(request, drain_timed_out, NOW_UTC)
    assert [it.message for it in caplog.records] == ["ann deregistered the service shop"]


def test_symlinked_audit_log_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "audit.log").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(OSError, match="symbolic"):
        AuditLog(tmp_path / "audit.log", 1 << 20)
