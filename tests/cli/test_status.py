"""`taskd status`, with and without --watch."""

import json
import os
import pty
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable

import click
import msgspec
import pytest
from msgspec.structs import replace

from taskd.api.service import ApiResponse
from taskd.api.streams import EVENTS_TYPE
from taskd.cli.output import display_width
from taskd.cli.status_screen import render_frame
from taskd.schema.live import Failure, Live, LiveCurves, LiveNode, LiveWait
from taskd.schema.problems import ProblemView
from tests.cli.conftest import ROOT, Taskd
from tests.support.fake_daemon import FakeDaemon
from tests.support.scripted_service import ARM, problem

Start = Callable[..., "subprocess.Popen[bytes]"]
NOW_UTC = 1_767_225_600.0
LIVE = Live(
    at=NOW_UTC, cluster="lab", health="ok", problems=(), leader="ada", disks=2,
    tasks={"queued": 812_004, "running": 25},
    ended=1203.4, failed=0.25, slots=(25, 34),
    reserved={"cpus": (498.0, 640.0), "gpus": (8.0, 8.0), "memory": (1.0, 1e12), "fpga": (0.0, 0.0)},
    used={"cpus": (64.0, 640.0), "gpus": (4.0, 8.0), "memory": (4e11, 1e12)},
    nodes=[
        LiveNode(1, "ada", "up", 16, 12, "", {"cpus": 1.0, "memory": 0.4}, {"ann": 10, "ben": 2}),
        LiveNode(2, "bob", "up", 8, 5, "", {"cpus": 0.03, "memory": 0.07}, {"ann": 5}, ["0"]),
        LiveNode(3, "eve", "drained", 8, 0, "new disk"),
        LiveNode(4, "workstation-7", "up", 0, 1, "paused by ana until 17:30"),
        LiveNode(5, "zoe", "lost", 2, 0, ""),
        LiveNode(6, "zora", "up", 0, 0, ""),
    ],
    schedulers={"ada": True, "head": True},
    owners=[],
    waits=[
        LiveWait("resize", "default", 811_950, "Resources", "all slots are busy", False, 2280.0),
        LiveWait("", "fold", 4, "NoMatchingNode", "512 GB, best has 256", True, None),
    ],
    curves=LiveCurves(5, [], [], [], []),
)  # fmt: skip
FAILURES = [
    Failure(
        9, "command", "render", "./render", "exit 1: CUDA out of memory", "failed", ["bob"], "ann", NOW_UTC - 60, []
    ),
    Failure(5, "fetch", "", "", "", "timed_out", ["ada", "bob"], "ann", NOW_UTC - 7200, []),
]


def render(live: Live, failures: list[Failure] = FAILURES, width: int = 80, height: int | None = 24) -> list[str]:
    lines = render_frame(live, failures, width, height)
    return [click.unstyle(line) for line in lines]


def test_machine_with_new_worker_id_is_shown_once() -> None:
    assert render(replace(LIVE, nodes=[LiveNode(9, "ada", "stopped", 16, 0, ""), *LIVE.nodes])) == render(LIVE)


def test_full_status_layout_at_80_columns() -> None:
    at = time.strftime("%H:%M:%S", time.localtime(NOW_UTC))
    assert render(LIVE) == render(LIVE, height=None) == [
        f"▲ 4 tasks stuck   cluster lab   7 machines   ada leads   {at}",
        "tasks: 25 running, 812,004 waiting, 1,203 finishing per second",
        "reserved  cpus ████████░░ 78%   memory █░░░░░░░░░ 0%    gpus ██████████ 100%",
        "used      cpus █░░░░░░░░░ 10%   memory ████░░░░░░ 40%   gpus █████░░░░░ 50%",
        "",
        "waiting 811,950 resize         all slots are busy",
        "stuck         4 in queue fold  512 GB, best has 256",
        "",
        "failed  9 render and 8 more  1m ago on bob: exit 1: CUDA out of memory",
        "failed  5 fetch and 4 more   2h ago on 2 machines: timed out",
        "",
        "MACHINE        RUNNING   CPU  MEMORY",
        "ada                 12  100%     40%  10 of ann, 2 of ben",
        "bob                  5    3%      7%  GPU 0: in use outside taskd  5 of ann",
        "eve                  0                drained: new disk",
        "head                 -",
        "workstation-7        1                paused by ana until 17:30",
        "zoe                  0                lost",
        "zora                 0",
    ]  # fmt: skip


def live_with_machines(count: int) -> Live:
    return replace(LIVE, nodes=[LiveNode(n, f"n{n:03}", "up", 4, 1, "") for n in range(count)] + LIVE.nodes[2:3])


def disk_problem(node: str, text: str = "the disk is full") -> ProblemView:
    return ProblemView("disk", 1, node, NOW_UTC - 3600, text, "df -h")


def test_status_groups_identical_node_problems_and_truncates_long_lists() -> None:
    problems = (
        *(disk_problem(f"lab{number}") for number in range(9)),
        *(disk_problem("ada", text) for text in "abcdef"),
    )
    lines = render(replace(LIVE, health="degraded", problems=problems), [], 80, None)
    assert lines[1:4] == ["  lab0, lab1, lab2 and 6 more: the disk is full (for 1h)", "    df -h", "  ada: a (for 1h)"]
    assert lines[11] == "  and 2 more: taskd doctor"


@pytest.mark.parametrize(("width", "height"), [(80, 24), (40, 10), (200, 60), (20, 3), (1, 1)])
def test_large_cluster_fits_terminal_and_shows_drained_machine(width: int, height: int) -> None:
    live = replace(live_with_machines(500), waits=LIVE.waits * 25, problems=(disk_problem("ada"),))
    lines = render(live, FAILURES * 500, width, height)
    assert len(lines) <= height
    assert all(display_width(line) <= width for line in lines)
    if height > 20:
        assert "eve" in "\n".join(lines)
        assert re.fullmatch(r"and \d+ more: taskd node list", lines[-1])
    assert len(render(live_with_machines(100), height=None)) <= 24, "also without --watch"
    assert sum(line.count("n0") for line in render(live_with_machines(20))) == 20, "several on a line"


def test_status_escapes_control_characters() -> None:
    evil = "計\x1b]0;owned\x07\n"
    live = replace(
        LIVE, cluster=evil, problems=(ProblemView(evil, 1, evil, NOW_UTC, evil, evil, evil),), leader=evil,
        reserved={evil: (1.0, 2.0)}, schedulers={},
        nodes=[LiveNode(1, evil, "lost", 1, 1, evil, {}, {evil: 1}, [evil])],
        waits=[LiveWait(evil, evil, 1, evil, evil, False, None)],
    )  # fmt: skip
    text = "".join(render(live, [Failure(1, evil, evil, evil, evil, "failed", [evil], "ann", NOW_UTC, [])], 500))
    assert text.isprintable()
    assert text.count("owned") == 15


def test_status_without_leader_reports_cluster_down_and_exits_1(taskd: Taskd, daemon: FakeDaemon) -> None:
    daemon.service.change_cluster(
        leader=None, leader_name="", health="down", problems=[problem("no_leader", "none is connected")]
    )
    result = taskd("status")
    assert result.code == 1
    assert re.fullmatch(r"✗ down   no leader   [\d:]{8}\n  none is connected\n    repair it\n", result.out)
    assert json.loads(taskd("status", "--json").out)["live"]["problems"][0]["text"] == "none is connected"
    daemon.stop()
    assert taskd("status").code == taskd("status", "-w").code == 3


def test_leader_loss_during_request_is_reported_cleanly(taskd: Taskd, daemon: FakeDaemon) -> None:
    daemon.stub_error("/v1/live", 503, "no_leader", "no scheduler leads")
    result = taskd("status")
    assert (result.code, "no scheduler leads" in result.out) == (1, True)
    daemon.stub_error("/v1/live", 403, "forbidden", "not for you")
    assert taskd("status").err == "taskd: not for you\n"


def test_sse_comments_and_unrelated_events_are_ignored(taskd: Taskd, daemon: FakeDaemon) -> None:
    events = b": hello\n\nevent: leader.changed\ndata: {}\n\nevent: tick\ndata: %b\n\n" % msgspec.json.encode(LIVE)
    daemon.stub_response("/v1/live", ApiResponse(content_type=EVENTS_TYPE, body=events))
    assert "cluster lab" in taskd("status").out


def test_status_watch_in_pipe_appends_output_without_escape_codes(
    start: Start, taskd: Taskd, daemon: FakeDaemon
) -> None:
    process = start("status", "-w")
    assert process.stdout is not None
    for name in (b"arm ", b"leg "):
        lines = [b""]
        while not lines[-1].startswith(name):
            lines.append(process.stdout.readline())
        assert b"\x1b" not in b"".join(lines)
        daemon.service.change_node(ARM, name="leg")
        taskd("nodes")  # The fake daemon only checks for changes when it handles a request.
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=20)
    assert (process.returncode, errors) == (130, b"\n")


def test_watch_in_terminal_redraws_and_survives_daemon_restart(daemon: FakeDaemon) -> None:
    leader_fd, follower_fd = pty.openpty()
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "TERM": "xterm", "COLUMNS": "80", "LINES": "24"}
    command = [sys.executable, "-m", "taskd", "status", "-w"]
    process = subprocess.Popen(command, stdin=follower_fd, stdout=follower_fd, stderr=follower_fd, env=environment)
    os.close(follower_fd)
    output = b""

    def wait_for(marker: bytes) -> None:
        nonlocal output
        while marker not in output:
            output += os.read(leader_fd, 65536)
        output = output.partition(marker)[2]

    wait_for(b"\x1b[?1049h")
    wait_for(b"healthy")
    daemon.stop()
    wait_for(b"no leader")
    daemon.start()
    wait_for(b"healthy")
    process.send_signal(signal.SIGTERM)
    wait_for(b"\x1b[?1049l")
    assert process.wait(20) == 130
    os.close(leader_fd)
