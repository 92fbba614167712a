"""Filters select jobs by the values that the columns show."""

from taskd.integrations.slurm import columns
from taskd.integrations.slurm.jobs import Job, JobFilter


def test_job_without_qos_matches_filter_for_qos_normal():
    job = Job(**dict.fromkeys(Job._fields))._replace(labels={}, env={})
    assert columns.qos(job) == "normal"
    assert JobFilter(qos_names=["normal"]).matches(job)
    assert not JobFilter(qos_names=["high"]).matches(job)
