"""The event stream and the live summary."""

from tests.conformance.api_client import pick


def test_event_stream_omits_other_kinds(api):
    with api.subscribe("/v1/events?kind=node.resumed") as events:
        node_id = api.post("/v1/nodes/arm/drain")["node_id"]
        api.post("/v1/nodes/arm/resume")
        assert pick(next(events), "kind", "node_id") == ("node.resumed", node_id)


def test_live_summary_follows_the_state_of_the_worker(api):
    with api.subscribe("/v1/live") as summaries:
        workers = (node for summary in summaries for node in summary["nodes"] if node["name"] == "arm")
        assert next(worker for worker in workers if worker["state"] == "up")["slots"] == 4
        api.post("/v1/nodes/arm/drain", {"reason": "new disk"})
        assert next(worker for worker in workers if worker["state"] == "drained")["note"] == "new disk"
