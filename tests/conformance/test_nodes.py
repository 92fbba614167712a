"""Listing, draining and forgetting nodes."""

from tests.conformance.api_client import column, pick


def test_nodes_are_listed_and_found_by_name_or_id(api):
    nodes = api.get("/v1/nodes")["nodes"]
    assert [pick(node, "name", "roles", "state", "is_leader") for node in nodes] == [
        ("head", ["scheduler"], "up", True),
        ("arm", ["worker"], "up", False),
    ]
    assert api.get(f"/v1/nodes/{nodes[1]['node_id']}")["name"] == "arm"
    assert api.error("GET", "/v1/nodes/leg") == (404, "not_found", "id")


def test_idle_worker_is_drained_and_resumed(api):
    drained = api.post("/v1/nodes/arm/drain", {"reason": "new disk"})
    assert pick(drained, "state", "drain_reason") == ("drained", "new disk")
    assert pick(api.post("/v1/nodes/arm/resume"), "state", "drain_reason") == ("up", "")


def test_busy_worker_is_draining_until_its_task_finishes(api, backend):
    task_id = api.start("hold")
    assert pick(api.post("/v1/nodes/arm/drain"), "state", "drain_reason") == ("draining", "")
    backend.release()
    assert api.wait(task_id)["state"] == "succeeded"
    assert api.get("/v1/nodes/arm")["state"] == "drained"


def test_scheduler_cannot_be_drained(api):
    assert api.error("POST", "/v1/nodes/head/drain") == (404, "not_found", None)


def test_connected_node_cannot_be_forgotten(api):
    for name in ("head", "arm"):
        assert api.error("POST", f"/v1/nodes/{name}/forget") == (409, "conflict", None)


def test_stopped_worker_stays_stopped_when_drained_and_can_be_forgotten(api, backend):
    backend.add_stopped_worker("leg")
    assert pick(api.post("/v1/nodes/leg/drain", {"reason": "sold"}), "state", "drain_reason") == ("stopped", "sold")
    assert api.post("/v1/nodes/leg/forget")["name"] == "leg"
    assert column(api.get("/v1/nodes")["nodes"], "name") == ["head", "arm"]
