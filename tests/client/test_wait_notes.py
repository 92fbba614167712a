"""Status messages shown while a task waits to start."""

from taskd.client.wait_notes import WaitNotes


def test_wait_status_messages_skip_brief_phases_and_are_rate_limited() -> None:
    each_second = [
        *[("queued", "Resources", "it waits for a GPU")] * 200,
        *[("assigned", "Assigned", "it was sent to lab2")] * 2,
        ("running", "Setup", "lab2 gets its files"),
        *[("running", "Setup", f"lab2 installs 5 packages: {elapsed_s} s") for elapsed_s in range(200)],
        ("running", "Running", "it runs"),
    ]
    notes = WaitNotes("task 1")
    lines = [
        notes.line_for({"state": state, "reason": reason, "text": text}, now_utc)
        for now_utc, (state, reason, text) in enumerate(each_second)
    ]
    assert [line for line in lines if line] == [
        "task 1 is queued: it waits for a GPU",
        "lab2 installs 5 packages: 3 s",
        "lab2 installs 5 packages: 123 s",
    ]
