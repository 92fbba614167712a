"""The numbers of Slurm jobs."""

from tests.conformance.api_client import SCHEDULED, pick

JOB = {**SCHEDULED, "software": "slurm-job", "labels": {"slurm": "job"}}


def test_each_job_and_array_task_gets_the_next_number(api):
    ids = [api.submit(**JOB), api.submit(**JOB, array={"numbers": "1-2"}), api.submit(**JOB)]
    numbers = [api.show(task_id)["job_number"] for task_id in ids]
    assert [number - numbers[0] for number in numbers] == [0, 10, 40]
    assert api.show(api.submit(**SCHEDULED))["job_number"] is None


def test_job_is_found_by_its_number(api):
    task_id = api.submit(**JOB)
    number = api.show(task_id)["job_number"]
    assert api.show(number)["id"] == task_id
    (job,) = api.post("/v1/jobs/list", {"numbers": [number]})
    assert pick(job, "id", "state", "wait_reason") == (task_id, "scheduled", "BeginTime")
    assert api.error("GET", f"/v1/tasks/{number + 10}") == (404, "not_found", "id")
