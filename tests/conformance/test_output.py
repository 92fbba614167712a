"""The output of finished and running commands."""

import pytest

from tests.conformance.api_client import SCHEDULED, pick
from tests.support.cluster import eventually


def test_finished_command_has_separate_streams(api):
    task_id = api.run("print", "hello", "first", "second")
    assert api.get(f"/v1/tasks/{task_id}/output") == b"hello\n"
    assert api.get(f"/v1/tasks/{task_id}/output?stream=stderr&follow=1") == b"first\nsecond\n"
    (attempt,) = api.show(task_id)["attempts"]
    assert pick(attempt, "stdout_tail", "stdout_bytes", "stderr_bytes") == ("hello\n", 6, 13)


def test_task_without_attempt_has_no_output(api):
    path = f"/v1/tasks/{api.submit(**SCHEDULED)}/output"
    assert api.get(path) == b""
    assert api.error("GET", f"{path}?attempt=1") == (404, "not_found", "attempt")


def test_output_of_running_command_is_read_from_an_offset(api, backend):
    path = f"/v1/tasks/{api.start('hold')}/output"
    backend.write("abcdef")
    eventually(lambda: api.get(path) == b"abcdef")
    parts = {offset: api.get(f"{path}?offset={offset}") for offset in (2, 6, 9, -2, -9)}
    assert parts == {2: b"cdef", 6: b"", 9: b"", -2: b"ef", -9: b"abcdef"}
    assert api.get(f"{path}?stream=stderr") == b""


@pytest.mark.parametrize(("offset", "start"), [(0, b"one\n"), (-2, b"e\n")])
def test_followed_output_continues_until_the_command_exits(api, backend, offset, start):
    path = f"/v1/tasks/{api.start('hold')}/output"
    backend.write("one\n")
    eventually(lambda: api.get(path) == b"one\n")
    with api.open("GET", f"{path}?follow=1&offset={offset}") as response:
        assert response.readline() == start
        backend.write("two\n")
        assert response.readline() == b"two\n"
        backend.release()
        assert response.read() == b""


def test_curves_are_read_from_the_output_of_a_finished_command(api):
    task_id = api.run("print", "epoch 1 loss 0.5\nepoch 2 loss 0.25\nepoch 3 loss 0.125")
    (curves,) = api.get(f"/v1/tasks/{task_id}/curves")
    assert pick(curves["curves"]["loss"], "axis", "x", "y") == ("epoch", [1, 2, 3], [0.5, 0.25, 0.125])
