"""Serves the dashboard against a fake cluster of any size, for screenshots and tests with many machines.

Responses are generated from a few tables with a fixed seed. No tasks run.
"""

import argparse
import asyncio
import json
import random
import time
import uuid
from base64 import b64encode
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from aiohttp import web

from tests.dashboard.fake_services import many_services
from tests.dashboard.fake_sweeps import SWEEPS, Sweep

PAGES = Path(__file__).resolve().parents[2] / "taskd/dashboard/ui"
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; "
    "trusted-types lit-html"
)
FINAL = {"succeeded", "failed", "cancelled", "timed_out", "expired"}
NAMES = ("ada", "bob", "eve", "mallory", "trent", "peggy", "victor", "walter", "grace", "heidi", "ivan", "judy")
USERS = ("ben", "ana", "chen", "dora", "emil")
KINDS = (  # queue, type, name, command
    ("render", "command", "frame {n:04}", "blender -b scene.blend -f {n}"),
    ("default", "command", "", "python3 train.py --seed {n} --epochs 100"),
    ("bulk", "resize", "", "resize"),
    ("ci", "command", "test-{n}", "make -C /srv/checkout test"),
    ("bulk", "http", "", "POST http://thumbs.lan:8080/execute"),
)
REASONS = ("CUDA out of memory. Tried to allocate 2.4 GiB", "No space left on device", "AssertionError: loss is nan")
OUTPUT = "".join(
    f"\x1b[2m12:{n // 60:02}:{n % 60:02}\x1b[0m epoch {n}/100 loss \x1b[3{2 if n % 9 else 3}m{3 / (n + 1):.4f}\x1b[0m\n"
    for n in range(1, 61)
)

SINGLE_REPLICA = {
    "kind": "single_replica",
    "node": "",
    "text": "new tasks are on one disk only: the scheduler bob is away",
    "detail": "",
    "advice": "taskd cluster status",
}


class FakeCluster:
    """A fake cluster: its machines, tasks, wait reasons and failures."""

    def __init__(
        self, nodes: int = 12, tasks: int = 260, *, is_healthy: bool = True, is_busy: bool = True, guest: str = ""
    ) -> None:
        self.random = random.Random(7)
        self.now = time.time()
        self.is_healthy, self.is_busy = is_healthy, is_busy
        self.nodes = [self._node(number) for number in range(nodes)]
        self.tasks = [self._task(number) for number in range(tasks)] if is_busy else []
        self.guest = guest  # a read-only user who sees only their own tasks
        if guest:
            hidden = {
                "type": "",
                "name": "",
                "command": "",
                "reason": "",
                "labels": {},
                "count": None,
                "progress": None,
            }
            self.tasks = [task if task["owner"] == guest else {**task, **hidden} for task in self.tasks]

    def _node(self, number: int) -> dict[str, Any]:
        name = NAMES[number] if number < len(NAMES) else f"gpu-rack{number // 24}-node{number % 24:02}"
        slots = (16, 8, 8, 32, 4)[number % 5]
        state = {2: "drained", 7: "lost"}.get(number % 31, "up") if number > 1 else "up"
        running = 0 if state != "up" or not self.is_busy else max(0, slots - self.random.choice((0, 0, 0, 1, 3)))
        load = round(running / slots * (0.95, 0.4, 0.7)[number % 3], 2)
        gpu = {"model": "A100", "memory": 80 << 30, "memory_used": 31 << 30, "load": 0.6}
        gpus = [{**gpu, "name": str(index), "is_used_outside": (number, index) == (3, 0)} for index in range(4)]
        owners = ([], ["ann"], ["ann"], ["bob"])
        gpus = [{**gpu, "owners": owners[int(gpu["name"])]} for gpu in gpus] if number % 3 == 0 else []
        memory = {"memory": slots << 33, "memory_available": 3 * slots << 31}
        usage = {"cpus": slots * 2, "cpu_load": load, **memory, "disk_free": 412 << 30, "gpus": gpus}
        return {
            "node_id": number + 1, "name": name, "roles": ["scheduler", "worker"] if number < 2 else ["worker"],
            "state": state, "is_leader": number == 0, "version": "1.4.0", "address": f"10.0.0.{number % 250 + 1}:7420",
            "slots": slots, "running": running, "waiting": 0,
            "capacity": {"cpus": slots * 2, "memory": slots << 33, "gpus": 4 * (number % 3 == 0)},
            "reserved": {"cpus": running * 2, "memory": running << 32, "gpus": 3.0 * (number % 3 == 0)},
            "usage": None if state == "lost" else usage, "owners": {USERS[number % 4]: running} if running else {},
            "used": {} if state == "lost" else {"cpus": load, "memory": 0.25},
            "gpus_outside": [gpu["name"] for gpu in gpus if gpu["is_used_outside"]],
            "tasks": [{"id": str(uuid.UUID(int=place)), "owner": USERS[number % 4], "name": "", "command": "./render"}
                      for place in range(min(running, 10))],
            "labels": {"rack": "AB"[number % 2], "arch": "x86_64"}, "types": ["resize"], "clock_offset_s": 0.001,
            "round_trip_s": 0.0004, "drain_reason": "new disk" if state == "drained" else "", "seen": self.now - 3,
            "note": "new disk" if state == "drained" else "", "unavailable_reason": "",
        }  # fmt: skip

    def _task(self, number: int) -> dict[str, Any]:
        queue, kind, name, command = KINDS[number % len(KINDS)]
        states = ("running", "succeeded", "queued", "failed", "succeeded", "retrying", "succeeded", "cancelled",
                  "succeeded", "timed_out", "scheduled", "waiting", "running")  # fmt: skip
        state = "running" if number == 3 else states[number % len(states)]
        started = self.now - 40 * number - 90
        has_started = state not in {"queued", "scheduled", "waiting"}
        reason = self.random.choice(REASONS) if state == "failed" else ""
        id_number = (0x198C6A06F3C7D2E << 68) + ((10_000 - number) << 48) + number * 2654435761 % (1 << 32)
        return {
            "id": str(uuid.UUID(int=id_number)),
            "type": kind, "name": "sweep-42" if number == 3 else name.format(n=417 + number), "state": state,
            "queue": queue, "priority": 0, "owner": USERS[number % 4], "submitted": started - 20,
            "changed": started + 9,
            "finished": started + 3 + number * 7 if state in FINAL else None, "attempt": int(has_started),
            "worker": 1 if has_started else None, "started": started if has_started else None,
            "worker_name": self.nodes[number % len(self.nodes)]["name"] if has_started and number != 3 else None,
            "exit_code": 1 if state == "failed" else 0 if state == "succeeded" else None, "reason": reason,
            "labels": {"project": "film"} if queue == "render" else {}, "command": command.format(n=number),
            "count": SWEEPS["300"].fields["count"] if number == 3 else None,
            "progress": {"fraction": 0.62, "text": "epoch 62"} if state == "running" and number > 3 else None,
        }  # fmt: skip

    def live(self) -> dict[str, Any]:
        """Return the live summary."""
        count: dict[str, int] = {}
        for task in self.tasks:
            if task["state"] not in FINAL:
                count[task["state"]] = count.get(task["state"], 0) + 1
        slots = [sum(node[key] for node in self.nodes if node["state"] == "up") for key in ("running", "slots")]
        up = [node for node in self.nodes if node["state"] == "up"]
        shown = ("node_id", "name", "state", "slots", "running", "note", "used", "owners", "gpus_outside")
        reserved = {
            key: [sum(node[what][key] for node in up) for what in ("reserved", "capacity")]
            for key in ("cpus", "gpus", "memory")
        }
        wave = [self.random.random() for _ in range(90)]
        busy = int(self.is_busy)
        waits = [
            ("fold", "default", 4, "never",
             "no connected worker could ever run it: mallory has no GPU (the task needs 1)", True, None),
            ("resize", "bulk", 811_950, "resources", "all slots are busy", False, 2280.0),
            ("command", "render", 50, "resources", "needs 1 gpu, and 31 of 32 are in use", False, 540.0),
            ("command", "ci", 3, "queue", "the queue ci is paused", False, None),
        ]  # fmt: skip
        parts = zip(USERS, (48, 27, 14, 8, 3), (811_950, 50, 57, 7, 0), strict=True)
        owners = [(user, slots[0] * part // 100, part / 100, float(part // 8), count) for user, part, count in parts]
        return {
            "at": time.time(), "cluster": "lab", "health": "ok" if self.is_healthy else "degraded", "leader": "ada",
            "problems": [] if self.is_healthy else [{**SINGLE_REPLICA, "since": time.time() - 600}], "disks": 2,
            "schedulers": {"ada": True, "bob": self.is_healthy},
            "tasks": {**count, "queued": 812_004, "running": slots[0]} if busy else {}, "ended": 1203.0 * busy,
            "failed": 0.4 * busy, "slots": slots, "reserved": reserved,
            "used": {key: [0.7 * part, whole] for key, (part, whole) in reserved.items()},
            "nodes": [{key: node[key] for key in shown} for node in self.nodes],
            "owners": [dict(zip(("owner", "running", "share", "gpus", "waiting"), owner, strict=True))
                       for owner in owners * busy],
            "waits": [dict(zip(("type", "queue", "count", "reason", "text", "never", "left_s"), wait, strict=True),
                           first=self.tasks[2]["id"]) for wait in waits * busy],
            "curves": {"step_s": 10, "running": [int(slots[0] * (0.8 + x / 5)) for x in wave],
                       "waiting": [int(busy * 9000 * (90 - n + 9 * x)) for n, x in enumerate(wave)],
                       "ended": [busy * (1000 + 300 * x) for x in wave],
                       "failed": [busy * float(x > 0.9) for x in wave]},
        }  # fmt: skip

    def failures(self) -> dict[str, Any]:
        """Return failures grouped by cause."""
        ids = [task["id"] for task in self.tasks if task["state"] == "failed"]
        rows = [
            ("command", "frame 0417", "blender -b scene.blend -f 417", REASONS[0], "failed", ["gpu-node7"], "ana", 9),
            (
                "http",
                "",
                "POST http://thumbs.lan:8080/execute",
                "HTTPError: the service responded 503",
                "failed",
                list(NAMES[:4]),
                "ben",
                5,
            ),
            ("command", "nightly-backup-of-the-file-server", "/srv/backup.sh", "", "timed_out", ["bob"], "dora", 1),
        ]
        keys = ("type", "name", "command", "reason", "state", "nodes", "owner", "count")
        groups = [{**dict(zip(keys, row, strict=True)), "newest": self.now - 60 * 4**n, "ids": ids[: row[-1]]}
                  for n, row in enumerate(rows * bool(ids))]  # fmt: skip
        return {"failures": groups, "more": False}

    def task(self, text: str) -> dict[str, Any]:
        """Return a task's details, given ID or ID.INDEX."""
        array, _, index = text.partition(".")
        found = next((task for task in self.tasks if task["id"].endswith(array)), None)
        if sweep := self._sweep(array):
            found = {**self._task(3), "owner": "ana", "queue": "default", **sweep.fields}
            found |= {"submitted": self.now - 4000, "started": None, "resume": True, "data": {"images": "a"}}
            found["array_spec"] = {"numbers": f"1-{sweep.total}"}
            found["project"] = {"directory": "", "environment": "b", "packages": 31, "pythons": ["3.12"]}
        if found is None:
            raise _error_response(web.HTTPNotFound, "not_found", f"there is no task {text}")
        detail = {
            **found, "argv": found["command"].split(), "env": {"OMP_NUM_THREADS": "8"}, "cwd": "/home/ana/film",
            "resources": {"cpus": 4, "gpus": 1, "memory": 8 << 30}, "retries": 2, "timeout": 3600.0,
        }  # fmt: skip
        if index:
            detail["attempts"] = [{"started": self.now - 3900}]
            detail |= {"id": text, "index": int(index), "array": array, "count": None, "name": "sweep-42"}
        return detail

    def _sweep(self, task_id: str) -> Sweep | None:
        return next((sweep for sweep in SWEEPS.values() if sweep.id == task_id), None)

    def attempts(self, text: str) -> list[dict[str, Any]]:
        task = self.task(text)
        return [
            {"number": n + 1, "worker": 1, "worker_name": task["worker_name"], "dispatched": task["started"],
             "started": task["started"], "ended": task["finished"], "fence": "1-2",
             "outcome": None if task["finished"] is None else "exit_nonzero" if task["exit_code"] else "ok",
             "exit_code": task["exit_code"], "signal": None, "error": None, "reason": task["reason"],
             "stdout_bytes": len(OUTPUT), "stderr_bytes": 60, "memory_peak_bytes": 11_900_000_000, "cpu_s": 812.5}
            for n in range(task["attempt"])
        ]  # fmt: skip

    # -- Request handlers ----------------------------------------------------------------------------------------------

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Handle any request under /v1."""
        _, _, noun, *rest = request.path.split("/")
        if request.method != "GET":
            body = await request.json() if request.can_read_body else {}
            return web.json_response({"ids": body.get("ids", []), "cursor": None})
        if noun == "live":
            return await self._stream_live(request)
        if noun == "services":
            return web.json_response(many_services())
        if noun == "tasks" and rest:
            return await self._handle_task(request, *rest)
        responses = {
            "tasks": self._page(request), "failures": self.failures(), "nodes": {"nodes": self.nodes},
            "me": {"user": self.guest or "ana", "is_admin": not self.guest, "may_change": not self.guest},
            "cluster": {"cluster": "lab", "reason": "no scheduler leads"},
        }  # fmt: skip
        return web.json_response(responses[noun])

    def _page(self, request: web.Request) -> dict[str, Any]:
        filters = {key: value.split(",") for key, value in request.query.items() if key in {"state", "queue", "owner"}}
        if filters.get("owner") == ["me"]:
            filters["owner"] = [self.guest or "ana"]
        if request.query.get("arrays") == "1":
            sweeps = [self.task(sweep.id) for sweep in SWEEPS.values() if self.is_busy]
            return {"tasks": sweeps[:3], "cursor": None}
        limit, cursor = int(request.query.get("limit", 100)), request.query.get("cursor") or "~"
        found = [task for task in self.tasks if task["id"] < cursor and all(task[k] in v for k, v in filters.items())]
        return {"tasks": found[:limit], "cursor": found[limit - 1]["id"] if len(found) > limit else None}

    async def _stream_live(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(b"retry: 1000\n\n")
        with suppress(ConnectionResetError):
            while True:
                await response.write(b"event: tick\ndata: " + json.dumps(self.live()).encode() + b"\n\n")
                await asyncio.sleep(1)
        return response

    async def _stream_results(self, request: web.Request, sweep: Sweep) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        array_tasks = sweep.selected(request.query.get("numbers", ""))
        with suppress(ConnectionResetError):
            while part := list(islice(array_tasks, 500)):
                await response.write("".join(json.dumps(array_task) + "\n" for array_task in part).encode())
                await asyncio.sleep(0)
        return response

    async def _handle_task(self, request: web.Request, task_id: str, resource: str = "") -> web.StreamResponse:
        if resource == "output":
            parts = [("stdout", OUTPUT), ("stderr", "warning: <b>the cache</b> is \x1b[31mfull\x1b[0m\n")]
            lines = [json.dumps({"stream": name, "attempt": 1, "data": b64encode(text.encode()).decode()}) + "\n"
                     for name, text in parts]  # fmt: skip
            return web.Response(text="".join(lines))
        if resource == "curves":
            return web.Response()
        if resource == "results":
            return await self._stream_results(request, self._sweep(task_id) or SWEEPS["300"])
        if resource == "explain":
            nodes = [{"node_id": node["node_id"], "name": node["name"], "fits": False, "ever": n % 3 > 0,
                      "reason": "0 of 4 gpus are free" if n % 3 else "has no gpus", "connected": True}
                     for n, node in enumerate(self.nodes)]  # fmt: skip
            text = "needs 1 gpu, and all that fit are in use"
            return web.json_response({"id": task_id, "state": "queued", "reason": "resources", "text": text,
                                      "position": 12, "until": None, "nodes": nodes})  # fmt: skip
        if resource == "attempts":
            return web.json_response({"attempts": self.attempts(task_id)})
        return web.json_response(self.task(task_id))

    def app(self) -> web.Application:
        """Create the app that serves the dashboard files and the fake API."""

        async def page(request: web.Request) -> web.StreamResponse:
            return web.FileResponse(PAGES / (request.match_info["file"] or "index.html"))

        async def session(_request: web.Request) -> web.Response:
            return web.json_response({"secret": "made-up"})

        async def add_headers(_request: web.Request, response: web.StreamResponse) -> None:
            response.headers["Content-Security-Policy"] = POLICY
            response.headers["Cache-Control"] = "no-store"

        app = web.Application()
        app.on_response_prepare.append(add_headers)
        app.router.add_post("/session", session)
        app.router.add_route("*", "/v1/{path:.*}", self.handle)
        app.router.add_get("/{file:[a-z./]*}", page)
        return app


def _error_response(kind: type[web.HTTPError], code: str, message: str) -> web.HTTPError:
    return kind(text=json.dumps({"error": {"code": code, "message": message}}), content_type="application/json")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8123)
    parser.add_argument("--nodes", type=int, default=12)
    parser.add_argument("--tasks", type=int, default=260)
    parser.add_argument("--unhealthy", action="store_true", help="one scheduler is down")
    parser.add_argument("--idle", action="store_true", help="there are no tasks")
    parser.add_argument("--guest", default="", help="a user who sees only their own tasks")
    arguments = parser.parse_args()
    cluster = FakeCluster(
        arguments.nodes,
        arguments.tasks,
        is_healthy=not arguments.unhealthy,
        is_busy=not arguments.idle,
        guest=arguments.guest,
    )
    web.run_app(cluster.app(), host="127.0.0.1", port=arguments.port, access_log=None)
