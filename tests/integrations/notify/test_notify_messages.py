"""The --notify address, its client setting, and the text of notifications."""

import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from taskd.client.responses import Result
from taskd.client.user_settings import EXAMPLE_LINE, notify_address
from taskd.errors import ConfigError
from taskd.integrations.notify.main import send
from taskd.integrations.notify.message import MessageSubject, NotifyMessage, compose_message
from taskd.util.formats.notify_address import EXAMPLE, SCHEMES, load_notify_service
from taskd.util.system.private_files import save_private

SLACK = "T1JJ3T3L2/A1BRTD4JD/TIiajkdnlazkcOXrIdevi7FQ"


@pytest.mark.parametrize(
    "address",
    [
        EXAMPLE,
        "mailtos://ana:PASSWORD@example.org?smtp=mail.example.org&to=ana@example.org",
        "mailto://mail.example.org?from=taskd@example.org&to=ana@example.org",
        f"https://hooks.slack.com/services/{SLACK}",
        "matrixs://ana:PASSWORD@matrix.example.org/#room",
        "jsons://example.org/path",
    ],
)
def test_documented_addresses_are_accepted(address: str) -> None:
    load_notify_service(address)


def test_allowed_schemes_map_to_expected_apprise_plugins() -> None:
    from apprise import NotificationManager

    load_notify_service(EXAMPLE)  # This loads the plugins.
    for plugin, schemes in SCHEMES.items():
        for scheme in set(schemes) - {"https"}:
            assert NotificationManager()[scheme].__module__.split(".")[2] == plugin


@pytest.mark.parametrize(
    "address",
    [
        "s3cret@example.org",
        "macosx://s3cret",
        "syslog://s3cret",
        "json://s3cret.example.org dbus://",
        "https://s3cret.example.org/hook",
        "https://chat.googleapis.com/v1/spaces/s3cret/messages?key=a&token=b",
        "mailto://?s3cret",
        f"slack://{SLACK}?template=/etc/s3cret",
        f"slack://{SLACK}?a=b;%54emplate=/etc/s3cret",
        f"slack://{SLACK}?%20template=/etc/s3cret",
        "mailto://ana:pw@example.org?pgppub=/etc/s3cret",
    ],
)
def test_unsupported_address_is_rejected_without_leaking_it(address: str) -> None:
    with pytest.raises(ConfigError) as caught:
        notify_address(address)
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("text", [None, "", "notify = 1", "notify = s3cret", 'notfy = "x"', 'notify = "ana@s3cret"'])
def test_invalid_notify_setting_error_shows_config_line_to_add(
    text: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    path = tmp_path / "taskd/client.toml"
    if text is not None:
        save_private(path, text, force=True)
    with pytest.raises(ConfigError) as caught:
        notify_address(True)
    assert f"into {path}:\n  {EXAMPLE_LINE}\n" in str(caught.value)
    assert "s3cret" not in str(caught.value)
    save_private(path, EXAMPLE_LINE, force=True)
    assert notify_address(True) == EXAMPLE


@pytest.mark.parametrize(
    ("state", "reason_code", "is_sent", "is_sent_by_schedule"),
    [
        ("succeeded", "", True, False),
        ("failed", "", True, True),
        ("timed_out", "", True, True),
        ("cancelled", "", False, False),
        ("cancelled", "dependency", True, True),
        ("cancelled", "administrator", True, True),
    ],
)
def test_notification_depends_on_final_state(
    state: str, reason_code: str, is_sent: bool, is_sent_by_schedule: bool
) -> None:
    results = [Result("id", state, reason_code=reason_code)]
    assert (compose_message(MessageSubject("job"), results, only_failures=False) is not None) == is_sent
    assert (compose_message(MessageSubject("job"), results, only_failures=True) is not None) == is_sent_by_schedule


SKIPPED = Result("b", "cancelled", reason_code="dependency")


@pytest.mark.parametrize(
    ("results", "is_self_contained", "verdict", "is_sent_by_schedule"),
    [
        ([Result("a", "expired")], True, "failed", True),
        ([Result("a", "timed_out")], True, "failed", True),
        ([Result("a", "cancelled", reason_code="administrator")], True, "cancelled", True),
        ([SKIPPED], False, "cancelled", True),
        ([Result("a", "succeeded"), SKIPPED], False, "cancelled", True),
        ([Result("a", "succeeded"), SKIPPED], True, "succeeded", False),
        ([Result("a", "succeeded"), SKIPPED, Result("", "cancelled", index=1)], True, "succeeded", False),
        ([Result("a", "failed"), SKIPPED], True, "failed", True),
        ([Result("c", "succeeded"), Result("a", "cancelled"), SKIPPED], True, "cancelled", False),
    ],
)
def test_notification_reports_failure_only_if_a_task_failed(
    results: list[Result], is_self_contained: bool, verdict: str, is_sent_by_schedule: bool
) -> None:
    subject = MessageSubject("job", "run", is_self_contained)
    assert compose_message(subject, results, only_failures=False).verdict == verdict
    assert (compose_message(subject, results, only_failures=True) is not None) == is_sent_by_schedule


@pytest.mark.parametrize(("state", "verdict"), [("cancelled", "cancelled"), ("timed_out", "failed")])
def test_sweep_notification_status_is_derived_from_its_array_tasks(state: str, verdict: str) -> None:
    results = [Result("a", "failed"), Result("", "succeeded", index=1), Result("", state, index=2)]
    assert compose_message(MessageSubject("sweep"), results, only_failures=False).verdict == verdict


def test_message_for_skipped_task_suggests_taskd_show() -> None:
    message = compose_message(MessageSubject("alarm"), [SKIPPED], only_failures=False)
    assert message.body.splitlines()[-1].startswith("Details: taskd show ")


def test_message_for_large_array_is_short() -> None:
    array_tasks = [
        Result("", "failed", index=index, reason=f"error {index}\x1b" + "x" * 1000, parameters={"n": str(index)})
        for index in range(1000)
    ]
    message = compose_message(MessageSubject("job"), [Result("0a1b2c3d", "failed"), *array_tasks], only_failures=False)
    assert message is not None
    assert len(message.body) < 1200
    assert "\x1b" not in message.body
    assert "all 1,000 failed: error {n} x" in message.body


def test_notification_does_not_suggest_retry_if_that_would_rerun_other_tasks() -> None:
    message = compose_message(
        MessageSubject("list"), [Result("a", "failed"), Result("b", "failed")], only_failures=False
    )
    assert message is not None
    assert "taskd retry" not in message.body


def test_webhook_url_query_parameters_need_minus_prefix_to_be_forwarded() -> None:
    with pytest.raises(ValueError, match="with a minus"):
        load_notify_service("json://example.org/hook?token=abc")
    assert load_notify_service("json://example.org/hook?-token=abc&method=put&+X-A=1").params == {"token": "abc"}


@pytest.mark.slow
def test_send_waits_for_slow_server() -> None:
    class SlowHandler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            time.sleep(5)  # longer than Apprise's default timeout
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), SlowHandler) as server, ThreadPoolExecutor() as pool:
        pool.submit(server.handle_request)
        send(NotifyMessage("title", "body", "succeeded"), f"json://127.0.0.1:{server.server_port}/")
