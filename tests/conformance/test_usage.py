"""The usage report."""

from tests.conformance.api_client import SCHEDULED, pick


def test_usage_counts_the_tasks_and_attempts_that_ran(api):
    api.post("/v1/tasks", [api.task(**SCHEDULED)] * 150)  # The fake reads 100 tasks per page.
    api.run("true")
    api.run("exit", "1", retries=1, backoff={"initial": 0.001})
    (row,) = (row for row in api.get("/v1/usage?by=queue")["rows"] if row["name"] == api.queue)
    assert pick(row, "tasks", "attempts") == (2, 3)
