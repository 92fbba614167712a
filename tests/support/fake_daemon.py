"""A small daemon on a real Unix socket: enough of the local API, over real HTTP, for tests of clients.

What a task does is in its type, or in the first word of its command:

    echo VALUE       handler: returns params["value"]
    fail             handler: raises ValueError("no luck")
    hold             handler or command: runs until `release` or a cancel
    stubborn         command: runs until `release`
    print TEXT...    command: writes TEXT to stdout, each argument after the first to stderr
    exit N TEXT...   command: writes each TEXT to stderr and ends with this exit code
    signal N         command: is ended by this signal
    timeout, expire  command: ends so
    true             command: exit code 0

It can be told to misbehave: `refuse` some requests, `break_stream` after some lines, be stopped and started again.
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
import re
import resource
import socket
import threading
import time
import zlib
from base64 import b64decode
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from aiohttp import web

from taskd.client.arrays import is_array
from taskd.client.ids import new_id
from taskd.formats.values import duration_s
from taskd.version import VERSION

FINAL = {"succeeded", "failed", "cancelled", "timed_out", "expired"}
Json = dict[str, Any]


@contextmanager
def silent_daemon(path: Path) -> Iterator[None]:
    """One that takes connections and never answers."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen(16)
        yield


@contextmanager
def no_descriptors() -> Iterator[None]:
    """This process cannot open anything."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest = os.dup(0)
    os.close(lowest)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


class FakeDaemon:
    """Starts with the `with` statement, in a thread of its own."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.tasks: dict[str, Json] = {}
        self.requests: list[str] = []  # "METHOD /path?query"
        self.bodies: list[Any] = []
        self.connections = 0
        self.queues: dict[str, dict[str, Any]] = {}
        self.schedules: dict[str, dict[str, Any]] = {}
        self.nodes = [node_view(1, "head", "scheduler", is_leader=True), node_view(2, "arm", "worker")]
        self.cluster: Json = {**CLUSTER}
        self.explanations: list[Json] = []
        self.event_lines: list[Json] = []
        self.events_end = True  # after those lines; else the stream stays open
        self.durability = ["replicated"]  # of what is submitted: the last holds on
        self.runs_as_owner: bool | None = None  # what a plan says about the worker
        self.is_busy = False  # new tasks wait until `begin`
        self._keys: dict[str, str] = {}  # the id behind each idempotency key
        self._refusals: list[tuple[str, int, str, str, str]] = []
        self._break_after: list[int] = []
        self._changed: asyncio.Condition
        self._loop: asyncio.AbstractEventLoop
        self._thread: threading.Thread | None = None
        self._stop: asyncio.Event

    # -- What tests do -------------------------------------------------------------------------------------------------

    def start(self) -> FakeDaemon:
        ready = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve(ready)))
        self._thread.start()
        assert ready.wait(10)
        return self

    def stop(self) -> None:
        if self._thread is not None:
            self._loop.call_soon_threadsafe(self._stop.set)
            self._thread.join()
            self._thread = None

    def __enter__(self) -> FakeDaemon:
        return self.start()

    def __exit__(self, *error: object) -> None:
        self.stop()

    def refuse(self, path: str, status: int, code: str, message: str = "no", times: int = 1, advice: str = "") -> None:
        """Answer the next requests to this path with an error."""
        self._refusals += [(path, status, code, message, advice)] * times

    def break_stream(self, *lines: int) -> None:
        """Cut the connection of the next streams of results after so many lines each, 0 for at once."""
        self._break_after += lines

    def release(self, result: Any = None) -> None:
        """End all tasks that are held."""

        async def end() -> None:
            for task in self.tasks.values():
                if task["state"] == "running":
                    await self._end(task, state="succeeded", result=result, exit_code=_exit_code(task))

        self._run(end())

    def write(self, text: str, stream: str = "stdout") -> None:
        """Have all tasks that are held write something."""

        async def add() -> None:
            for task in self.tasks.values():
                if task["state"] == "running":
                    task["written"].append((stream, text))
            await self._notify()

        self._run(add())

    def begin(self) -> None:
        """Let queued tasks begin."""

        async def run() -> None:
            self.is_busy = False
            for task in self.tasks.values():
                if task["state"] == "queued":
                    await self._work(task)

        self._run(run())

    def wait_for(self, check: Callable[[], bool]) -> None:
        """Until something that requests or tasks change is so."""

        async def wait() -> None:
            async with self._changed:
                await asyncio.wait_for(self._changed.wait_for(check), 20)

        self._run(wait())

    def _run(self, coroutine: Any) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(30)

    # -- The server ----------------------------------------------------------------------------------------------------

    async def _serve(self, ready: threading.Event) -> None:
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Condition()
        self._stop = asyncio.Event()
        app = web.Application(middlewares=[self._middleware], client_max_size=16 << 20)
        app.add_routes(
            [
                web.post("/v1/tasks", self._submit),
                web.get("/v1/tasks", self._list),
                web.post("/v1/tasks/plan", self._plan),
                web.post("/v1/tasks/wait", self._wait),
                web.post("/v1/tasks/cancel", self._cancel),
                web.post("/v1/tasks/retry", self._retry),
                web.post("/v1/tasks/retry-plan", self._retry_plan),
                web.get("/v1/tasks/{id}", self._show),
                web.get("/v1/tasks/{id}/explain", self._explain),
                web.get("/v1/tasks/{id}/results", self._results),
                web.get("/v1/tasks/{id}/output", self._output),
                web.get("/v1/nodes", self._nodes),
                web.get("/v1/nodes/{id}", self._node),
                web.post("/v1/nodes/{id}/drain", self._drain),
                web.post("/v1/nodes/{id}/resume", self._resume),
                web.post("/v1/nodes/{id}/forget", self._forget),
                web.get("/v1/schedules", self._schedules),
                web.get("/v1/schedules/{id}", self._schedule),
                web.put("/v1/schedules/{id}", self._put_schedule),
                web.get("/v1/queues", self._queues),
                web.get("/v1/queues/{id}", self._queue),
                web.put("/v1/queues/{id}", self._set_queue),
                web.delete("/v1/queues/{id}", self._set_queue),
                web.get("/v1/limits", self._limits),
                web.get("/v1/cluster", self._cluster),
                web.get("/v1/handlers", self._handlers),
                web.get("/v1/events", self._events),
                web.get("/v1/live", self._live),
                web.get("/v1/failures", self._failures),
                web.get("/healthz", self._healthz),
                web.get("/readyz", self._readyz),
            ]
        )
        runner = web.AppRunner(app, shutdown_timeout=0.01, handler_cancellation=True)
        await runner.setup()
        self.path.unlink(missing_ok=True)
        await web.UnixSite(runner, str(self.path)).start()
        ready.set()
        await self._stop.wait()
        await runner.cleanup()

    @web.middleware
    async def _middleware(self, request: web.Request, handler: Any) -> web.StreamResponse:
        transport = request.transport
        assert transport is not None
        if not getattr(transport, "is_counted", False):
            transport.is_counted = True
            self.connections += 1
        body = await request.read()
        self.requests.append(f"{request.method} {request.path_qs}")
        self.bodies.append(json.loads(body) if body else None)
        await self._notify()
        for refusal in self._refusals:
            path, status, code, message, advice = refusal
            if request.path == path:
                self._refusals.remove(refusal)
                return error(status, code, message, advice=advice)
        response: web.StreamResponse = await handler(request)
        return response

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    # -- Tasks ---------------------------------------------------------------------------------------------------------

    async def _submit(self, request: web.Request) -> web.StreamResponse:
        document = json.loads(await request.read())
        tasks = document if isinstance(document, list) else [document]
        ids, existing = [], 0
        key = request.query.get("idempotency_key")
        for place, task in enumerate(tasks):
            if task.get("memory") == "lots":
                prefix = f"[{place}]." if isinstance(document, list) else ""
                return error(400, "invalid", "'lots' is not a size", f"{prefix}memory")
            if "~" in task.get("constraints", ()):
                return error(400, "invalid", "'~' is not a constraint", "constraints[0]")
            target = task.get("http", {})
            if target.get("method") == "SHOUT":
                return error(400, "invalid", "'SHOUT' is not one of the values that are allowed here", "http.method")
            if "a b" in target.get("headers", ()):
                return error(400, "invalid", "'a b' cannot be the name of a header", "http.headers")
            task_id = task.get("id") or (self._keys.setdefault(key, new_id()) if key else new_id())
            if task.get("array"):
                task_id = f"{task_id[:14]}80{task_id[16:]}"
            ids.append(task_id)
            if task_id in self.tasks:
                existing += 1
            else:
                self.tasks[task_id] = self._new(task_id, task)
                self.tasks.update((entry["id"], entry) for entry in self._entries(self.tasks[task_id]))
        for task_id in ids:
            if not self.tasks[task_id]["asked"].get("delay"):
                if self.tasks[task_id]["asked"].get("array"):
                    for entry in self._entries_of(task_id):
                        await self._work(entry)
                await self._work(self.tasks[task_id])
        durability = self.durability.pop(0) if len(self.durability) > 1 else self.durability[0]
        accepted = {"ids": ids, "durability": durability, "existing": existing}
        if request.query.get("stream"):
            return await self._stream(request, [accepted], self._ended(ids))
        if "wait" in request.query:
            results = [result async for result in self._ended(ids, float(request.query["wait"]))]
            return web.json_response({**accepted, "results": results})
        return web.json_response(accepted)

    async def _plan(self, request: web.Request) -> web.StreamResponse:
        document = json.loads(await request.read())
        tasks = document if isinstance(document, list) else [document]
        planned = [{**detail(self._new("", task)), "id": ""} for task in tasks]
        nodes = [{**node, "runs_as_owner": self.runs_as_owner} for node in EXPLANATION["nodes"]]
        return web.json_response({"tasks": planned, "explanation": {**EXPLANATION, "nodes": nodes}})

    def _new(self, task_id: str, asked: Json) -> Json:
        return {"id": task_id, "state": "queued", "asked": asked, "written": [], "finished": None}

    def _entries(self, array: Json) -> Iterator[Json]:
        """The tasks of an array that was just submitted."""
        wanted = array["asked"].get("array")
        if not wanted:
            return
        items = [item for block in wanted.get("packed", ()) for item in json.loads(zlib.decompress(b64decode(block)))]
        numbers = list(range(1, len(items) + 1))
        for span in wanted.get("numbers", "").split(",") if not items else ():
            first, _, last = span.partition("-")
            numbers += range(int(first), int(last or first) + 1)
        common = {name: value for name, value in array["asked"].items() if name != "array"}
        for place, number in enumerate(numbers):
            item = items[place] if items else str(number)
            asked = {**common, "argv": [str(word).replace("{}", str(item)) for word in common.get("argv", ())]}
            if common.get("type", "command") != "command":
                asked = {**common, "params": {**common.get("params", {}), **item}}
            yield {**self._new(entry_id(array["id"], number), asked), "array": array["id"], "index": number}

    def _entries_of(self, array_id: str) -> list[Json]:
        return [task for task in self.tasks.values() if task.get("array") == array_id]

    def count(self, array_id: str) -> Json:
        """How many entries of an array are in which state."""
        states = Counter(task["state"] for task in self._entries_of(array_id))
        return {"total": states.total(), "to_come": 0} | {
            state: states[state] for state in ("queued", "running", "succeeded", "failed", "cancelled")
        }

    async def _end_array(self, array_id: str) -> None:
        count = self.count(array_id)
        if not count["queued"] + count["running"]:
            reason = f"{count['succeeded']} succeeded, {count['failed']} failed"
            state = "failed" if count["failed"] else "succeeded"
            await self._end(self.tasks[array_id], state=state, reason=reason)

    async def _work(self, task: Json) -> None:
        """Do what a task says, at once."""
        if task["state"] != "queued" or self.is_busy:
            return
        asked = task["asked"]
        if asked.get("array"):
            task["state"] = "running"
            await self._end_array(task["id"])
            return
        kind = asked.get("type", "command")
        words = [kind] if kind != "command" else asked.get("argv") or asked["shell"].split()
        task["state"] = "running"
        match words[0]:
            case "echo":
                await self._end(task, state="succeeded", result=asked.get("params", {}).get("value"))
            case "fail":
                fault = {"type": "ValueError", "message": "no luck", "traceback": "Traceback …\nValueError: no luck\n"}
                await self._end(task, state="failed", error=fault)
            case "print":
                task["written"] = [
                    ("stdout", words[1] + "\n" * (words[1] != "unfinished")),
                    *(("stderr", word + "\n") for word in words[2:]),
                ]
                await self._end(task, state="succeeded", exit_code=0)
            case "exit":
                code = int(words[1])
                task["written"] = [("stderr", word + "\n") for word in words[2:]]
                await self._end(task, state="failed" if code else "succeeded", exit_code=code)
            case "signal":
                await self._end(task, state="failed", signal=int(words[1]))
            case "timeout":
                await self._end(task, state="timed_out", signal=15)
            case "expire":
                await self._end(task, state="expired")
            case "true":
                await self._end(task, state="succeeded", exit_code=0)
            case "hold" | "stubborn":
                await self._notify()
            case _:
                task["state"] = "queued"  # Nobody runs it.

    async def _end(self, task: Json, **end: Any) -> None:
        task.update(end, finished=1_767_225_605.0)
        if task.get("array"):
            await self._end_array(task["array"])
        await self._notify()

    async def _ended(self, ids: list[str], timeout_s: float = 86400.0) -> AsyncIterator[Json]:
        """The results of tasks as they end."""
        left = [task_id for task_id in ids if task_id in self.tasks]
        end_s = self._loop.time() + timeout_s
        while left:
            done = [task_id for task_id in left if self.tasks[task_id]["state"] in FINAL]
            for task_id in done:
                left.remove(task_id)
                yield result_of(self.tasks[task_id])
            if done:
                continue
            try:
                async with asyncio.timeout_at(end_s), self._changed:
                    await self._changed.wait_for(
                        lambda left=left: any(self.tasks[task_id]["state"] in FINAL for task_id in left)
                    )
            except TimeoutError:
                return

    async def _wait(self, request: web.Request) -> web.StreamResponse:
        asked = json.loads(await request.read())
        ids = []
        for text in asked["ids"]:
            found = self._find(text)
            if found is None and len(text) < 32:
                return error(404, "not_found", f"no task's id ends in {text}")
            if found is not None:
                ids.append(found)
        results = self._ended(ids, asked["timeout"])
        if asked.get("stream"):
            counts = [{"id": task_id, "count": self.count(task_id)} for task_id in ids if is_array(task_id)]
            counts += [{"id": it, "progress": found} for it in ids if (found := self.tasks[it].get("progress"))]
            return await self._stream(request, counts, results)
        listed = [result async for result in results]
        return web.json_response({"results": listed, "pending": len(ids) - len(listed)})

    async def _stream(
        self, request: web.Request, first: list[Json], results: AsyncIterator[Json]
    ) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
        response.enable_chunked_encoding()
        await response.prepare(request)
        limit = self._break_after.pop(0) if self._break_after else None
        lines = 0

        async def send(document: Json) -> bool:
            nonlocal lines
            if lines != limit:
                await response.write(json.dumps(document).encode() + b"\n")
                lines += 1
            if lines == limit:
                assert request.transport is not None
                request.transport.abort()
            return lines != limit

        if limit == 0:
            assert request.transport is not None
            request.transport.abort()
            return response
        for document in first:
            if not await send(document):
                return response
        async for result in results:
            if not await send(result):
                return response
        await response.write_eof()
        return response

    def _find(self, text: str, *, only_arrays: bool = False) -> str | None:
        if text in self.tasks:
            return text
        if text == "last":
            own = [task_id for task_id, task in self.tasks.items() if not task.get("array")]
            return max((task_id for task_id in own if is_array(task_id) or not only_arrays), default=None)
        start, _, number = text.partition(".")
        if number:
            array_id = self._find(start, only_arrays=True)
            return next((task["id"] for task in self._entries_of(str(array_id)) if task["index"] == int(number)), None)
        digits = text.replace("-", "")
        return next((task_id for task_id in self.tasks if task_id.replace("-", "").endswith(digits)), None)

    def _selected(self, selection: Json) -> list[str] | web.Response:
        if selection.get("ids"):
            found = []
            for text in selection["ids"]:
                task_id = self._find(text)
                if task_id is None:
                    return error(404, "not_found", f"no task's id ends in {text}", "ids[0]")
                found.append(task_id)
            return found
        return [task["id"] for task in self._matching(selection)]

    def _matching(self, selection: Json) -> list[Json]:
        states = set(selection.get("states", ()))
        if "unfinished" in states:
            states |= {"queued", "running"}
        if "finished" in states:
            states |= FINAL
        found = []
        for task in sorted(self.tasks.values(), key=lambda task: task["id"], reverse=True):
            asked = task["asked"]
            if task.get("array") != (self._find(selection["in"], only_arrays=True) if selection.get("in") else None):
                continue
            if states and task["state"] not in states:
                continue
            if selection.get("queues") and asked.get("queue", "default") not in selection["queues"]:
                continue
            if selection.get("types") and asked.get("type", "command") not in selection["types"]:
                continue
            if not (selection.get("labels") or {}).items() <= asked.get("labels", {}).items():
                continue
            found.append(task)
        return found

    async def _list(self, request: web.Request) -> web.StreamResponse:
        def words(name: str) -> list[str]:
            return [word for word in request.query.get(name, "").split(",") if word]

        selection = {
            "in": request.query.get("in"),
            "states": words("state"),
            "queues": words("queue"),
            "types": words("type"),
            "labels": dict(label.split("=", 1) for label in words("label")),
        }
        limit, cursor = int(request.query.get("limit", "100")), request.query.get("cursor")
        found = [task for task in self._matching(selection) if not cursor or task["id"] < cursor]
        more = found[limit - 1]["id"] if len(found) > limit else None
        return web.json_response({"tasks": [view(task) for task in found[:limit]], "cursor": more})

    async def _cancel(self, request: web.Request) -> web.StreamResponse:
        found = self._selected(json.loads(await request.read()))
        if isinstance(found, web.Response):
            return found
        acted = [task_id for task_id in found if self.tasks[task_id]["state"] not in FINAL]
        for task_id in acted:
            task = self.tasks[task_id]
            if task["asked"].get("argv") == ["stubborn"]:
                task["state"] = "cancelling"
                await self._notify()
                continue
            signal = 15 if task["state"] == "running" else None
            await self._end(task, state="cancelled", signal=signal)
        return web.json_response({"ids": acted, "cursor": None})

    async def _retry(self, request: web.Request) -> web.StreamResponse:
        found = self._selected(json.loads(await request.read()))
        if isinstance(found, web.Response):
            return found
        ids = []
        ended = [old for old in found if self.tasks[old]["state"] in FINAL]
        for old in ended:
            ids.append(new_id())
            self.tasks[ids[-1]] = self._new(ids[-1], self.tasks[old]["asked"])
            await self._work(self.tasks[ids[-1]])
        return web.json_response({"ids": ids, "cursor": None, "retry_of": ended, "old_files": []})

    async def _retry_plan(self, request: web.Request) -> web.StreamResponse:
        return web.json_response({"with_files": {}})

    async def _show(self, request: web.Request) -> web.StreamResponse:
        task_id = self._find(request.match_info["id"])
        if task_id is None:
            return error(404, "not_found", f"there is no task {request.match_info['id']}", "id")
        count = self.count(task_id) if is_array(task_id) else None
        sweep = task_id if is_array(task_id) else self.tasks[task_id].get("array")
        return web.json_response({**detail(self.tasks[task_id]), "count": count, "sweep": sweep})

    async def _results(self, request: web.Request) -> web.StreamResponse:
        chosen = re.fullmatch(r"(.+)\.(\d+)-(\d+)", request.match_info["id"])
        task_id = self._find(chosen[1], only_arrays=True) if chosen else self._find(request.match_info["id"])
        if task_id is None:
            return error(404, "not_found", f"there is no task {request.match_info['id']}", "id")
        found = self._entries_of(task_id) or [self.tasks[task_id]]
        if chosen:
            found = [task for task in found if int(chosen[2]) <= task["index"] <= int(chosen[3])]
        elif is_array(task_id) and "with_array" in request.query:
            found.insert(0, self.tasks[task_id])

        async def nothing() -> AsyncIterator[Json]:
            for _ in ():
                yield {}

        return await self._stream(request, [result_of(task) for task in found], nothing())

    async def _explain(self, request: web.Request) -> web.StreamResponse:
        task_id = self._find(request.match_info["id"])
        if task_id is None:
            return error(404, "not_found", f"there is no task {request.match_info['id']}", "id")
        why = self.explanations.pop(0) if len(self.explanations) > 1 else (self.explanations or [EXPLANATION])[0]
        return web.json_response({**why, "id": task_id, "state": self.tasks[task_id]["state"]})

    async def _output(self, request: web.Request) -> web.StreamResponse:
        task_id = self._find(request.match_info["id"])
        if task_id is None:
            return error(404, "not_found", f"there is no task {request.match_info['id']}", "id")
        task, stream = self.tasks[task_id], request.query.get("stream", "stdout")
        response = web.StreamResponse()
        response.enable_chunked_encoding()
        await response.prepare(request)
        sent = 0
        while True:
            for written, text in task["written"][sent:]:
                if stream == "both" or (stream == written and "lines" in request.query):
                    line = {"stream": written, "data": base64.b64encode(text.encode()).decode(), "attempt": 1}
                    await response.write(json.dumps(line).encode() + b"\n")
                elif stream == written:
                    await response.write(text.encode())
            sent = len(task["written"])
            if task["state"] in FINAL or not request.query.get("follow"):
                break
            async with self._changed:
                await self._changed.wait_for(lambda: task["state"] in FINAL or len(task["written"]) > sent)  # noqa: B023
        await response.write_eof()
        return response

    # -- The cluster ---------------------------------------------------------------------------------------------------

    async def _nodes(self, request: web.Request) -> web.StreamResponse:
        return web.json_response({"nodes": self.nodes})

    async def _node(self, request: web.Request) -> web.StreamResponse:
        for node in self.nodes:
            if request.match_info["id"] in (str(node["node_id"]), node["name"]):
                return web.json_response(node)
        return error(404, "not_found", f"there is no node {request.match_info['id']}", "id")

    async def _drain(self, request: web.Request) -> web.StreamResponse:
        for node in self.nodes:
            if request.match_info["id"] in (str(node["node_id"]), node["name"]):
                is_busy = any(task["state"] == "running" for task in self.tasks.values())
                node.update(
                    state="draining" if is_busy else "drained",
                    drain_reason=json.loads(await request.read())["reason"],
                )
                return web.json_response(node)
        return error(404, "not_found", f"there is no node {request.match_info['id']}", "id")

    async def _resume(self, request: web.Request) -> web.StreamResponse:
        for node in self.nodes:
            if request.match_info["id"] in (str(node["node_id"]), node["name"]):
                node.update(state="up", drain_reason="")
                return web.json_response(node)
        return error(404, "not_found", f"there is no node {request.match_info['id']}", "id")

    async def _forget(self, request: web.Request) -> web.StreamResponse:
        for node in self.nodes:
            if request.match_info["id"] in (str(node["node_id"]), node["name"]):
                if node["state"] != "lost":
                    return error(409, "conflict", "the node is connected: stop taskd there first")
                self.nodes.remove(node)
                return web.json_response(node)
        return error(404, "not_found", f"there is no node {request.match_info['id']}", "id")

    async def _put_schedule(self, request: web.Request) -> web.Response:
        name = request.match_info["id"]
        kept = {"paused": True} if self.schedules.get(name, {}).get("paused") else {}
        self.schedules[name] = kept | await request.json()
        return await self._schedule(request)

    async def _schedule(self, request: web.Request) -> web.Response:
        name = request.match_info["id"]
        if name not in self.schedules:
            return error(404, "not_found", "there is no such schedule", "id")
        return web.json_response(self._shown(name))

    async def _schedules(self, request: web.Request) -> web.Response:
        return web.json_response({"schedules": [self._shown(name) for name in self.schedules]})

    def _shown(self, name: str) -> Json:
        plain = {"cron": "", "every": 0.0, "zone": "UTC", "missed": "last", "overlap": "skip", "paused": False}
        shown = {"owner": "ana", "next": 4e9, "last": 1.0, "last_id": "", "last_state": "running", "skipped": 2.0}
        view = {**plain, **shown, "skipped_because": "so", **self.schedules[name], "name": name}
        if isinstance(view["every"], str):
            view["every"] = duration_s(view["every"])
        return view

    async def _queues(self, request: web.Request) -> web.StreamResponse:
        return web.json_response({"queues": list(self.queues.values())})

    async def _queue(self, request: web.Request) -> web.StreamResponse:
        found = self.queues.get(request.match_info["id"])
        return web.json_response(found) if found else error(404, "not_found", "there is no such queue", "id")

    async def _set_queue(self, request: web.Request) -> web.StreamResponse:
        name = request.match_info["id"]
        if request.method == "DELETE":
            return web.json_response(self.queues.pop(name))
        plain = {"name": name, "at_once": None, "paused": False, "priority": 0, "running": 1, "waiting": 2}
        self.queues[name] = self.queues.get(name, plain) | json.loads(await request.read())
        return web.json_response(self.queues[name])

    async def _limits(self, request: web.Request) -> web.StreamResponse:
        return web.json_response({"limits": [{"name": "matlab", "running": 5, "owners": {"ann": 2, "bob": 3}}]})

    async def _cluster(self, request: web.Request) -> web.StreamResponse:
        return web.json_response(self.cluster)

    async def _handlers(self, request: web.Request) -> web.StreamResponse:
        handler = {"type": "echo", "summary": "Says it again.", "version": "1", "schema": {}, "nodes": [2]}
        return web.json_response({"handlers": [handler]})

    async def _events(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        response.enable_chunked_encoding()
        await response.prepare(request)
        await response.write(b": hello\n\n")
        for event in self.event_lines:
            await response.write(f"event: {event['kind']}\ndata: {json.dumps(event)}\n\n".encode())
        if not self.events_end:
            await asyncio.Event().wait()
        await response.write_eof()
        return response

    async def _live(self, request: web.Request) -> web.StreamResponse:
        """A digest, and the next one after each request."""
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(b"retry: 1000\n\nevent: leader.changed\ndata: {}\n\n")
        while True:
            fields = ("node_id", "name", "state", "slots", "running")
            unmeasured: Json = {"used": {}, "owners": {}, "gpus_outside": []}
            nodes = [
                {**{field: node[field] for field in fields}, "note": node["drain_reason"] or node.get("closed", "")}
                | unmeasured
                for node in self.nodes
                if "worker" in node["roles"]
            ]
            document = {**LIVE, "at": time.time(), "nodes": nodes}
            await response.write(b"event: tick\ndata: %b\n\n" % json.dumps(document).encode())
            async with self._changed:
                await self._changed.wait()

    async def _failures(self, request: web.Request) -> web.StreamResponse:
        found = [view(task) for task in self.tasks.values() if task["state"] == "failed"]
        failures = [
            {
                "count": 1, "type": task["type"], "name": task["name"], "command": task["command"],
                "reason": f"exit {task['exit_code']}", "state": "failed", "nodes": ["arm"], "owner": "ann",
                "newest": task["finished"], "ids": [task["id"]],
            }
            for task in found
        ]  # fmt: skip
        return web.json_response({"failures": failures, "more": False})

    async def _healthz(self, request: web.Request) -> web.StreamResponse:
        return web.Response(text="ok\n")

    async def _readyz(self, request: web.Request) -> web.StreamResponse:
        is_ready = self.cluster["leader"] is not None
        why = "" if is_ready else "no leader is known"
        return web.json_response({"ready": is_ready, "why": why}, status=200 if is_ready else 503)


def problem(kind: str, text: str, node: str = "", *, advice: str = "repair it", detail: str = "") -> Json:
    """A problem that has just begun."""
    return {"kind": kind, "node_id": 2 if node else None, "node": node, "since": time.time(), "text": text} | {
        "advice": advice,
        "detail": detail,
    }


def entry_id(array_id: str, number: int) -> str:
    return f"{array_id[:15]}8{array_id[16:30]}{number:06x}"


def error(status: int, code: str, message: str, field: str | None = None, advice: str = "") -> web.Response:
    body = {"code": code, "message": message, "field": field, "advice": advice}
    return web.json_response({"error": body}, status=status)


def _exit_code(task: Json) -> int | None:
    return 0 if task["asked"].get("type", "command") == "command" else None


def last_words(task: Json) -> str:
    if task.get("reason"):
        return str(task["reason"])
    return str(task["written"][-1][1]).strip() if task.get("exit_code") and task["written"] else ""


def result_of(task: Json) -> Json:
    keys = ("result", "exit_code", "signal", "error")
    return {
        "id": task["id"],
        "state": task["state"],
        **{key: task.get(key) for key in keys},
        "reason": last_words(task),
        "name": task["asked"].get("name", ""),
        "attempts": 1,
        "provisional": task.get("shown", {}).get("provisional", False),
        "index": task.get("index"),
        "array": task.get("array"),
    }


def view(task: Json) -> Json:
    asked, has_begun = task["asked"], task["state"] not in ("queued", "expired")
    fault = "{type}: {message}".format(**task["error"]) if task.get("error") else ""
    return {
        "id": task["id"], "type": asked.get("type", "command"), "name": asked.get("name", ""), "state": task["state"],
        "queue": asked.get("queue", "default"), "priority": asked.get("priority", 0), "owner": "ann",
        "submitted": 1_767_225_600.0, "changed": 1_767_225_601.0, "finished": task["finished"],
        "attempt": 1 if has_begun else 0, "worker": 2 if has_begun else None,
        "worker_name": "arm" if has_begun else None, "started": 1_767_225_602.0 if has_begun else None,
        "exit_code": task.get("exit_code"), "reason": fault or last_words(task), "labels": asked.get("labels", {}),
        "command": " ".join(asked.get("argv", ())) or asked.get("shell") or asked.get("type", ""),
        "index": task.get("index"), "array": task.get("array"), "progress": task.get("progress"),
    }  # fmt: skip


def detail(task: Json) -> Json:
    asked = task["asked"]
    outcomes = {"succeeded": "ok", "timed_out": "timeout", "cancelled": "signal"}
    tails = {name: "".join(text for stream, text in task["written"] if stream == name) for name in ("stdout", "stderr")}
    attempt = {
        "number": 1, "worker": 2, "worker_name": "arm", "dispatched": 1_767_225_601.0, "started": 1_767_225_602.0,
        "ended": task["finished"], "outcome": outcomes.get(task["state"], "exit_nonzero") if task["finished"] else None,
        "fence": "1.1.1.1.1", "exit_code": task.get("exit_code"), "signal": task.get("signal"),
        "error": task.get("error"), "reason": "", "stdout_tail": tails["stdout"], "stderr_tail": tails["stderr"],
        "stdout_bytes": len(tails["stdout"]), "stderr_bytes": len(tails["stderr"]), "memory_peak_bytes": 12 << 20,
        "cpu_s": 0.5,
    }  # fmt: skip
    return {
        "job_number": None,
        **view(task), "argv": asked.get("argv", []), "shell": asked.get("shell", ""), "http": asked.get("http"),
        "params": asked.get("params"), "env": asked.get("env", {}), "cwd": asked.get("cwd", ""), "resources": {},
        "constraints": [], "not_before": None, "deadline": None, "timeout": 0.0, "grace": 5.0, "retries": 0,
        "backoff": None, "on_lost": "retry", "retry_of": None, "due": None, "signal": task.get("signal"),
        "error": task.get("error"), "result": task.get("result"), "send": asked.get("send", []),
        "attempts": [attempt] if view(task)["attempt"] else [], "provisional": False, **task.get("shown", {}),
    }  # fmt: skip


def node_view(node_id: int, name: str, *roles: str, is_leader: bool = False) -> Json:
    is_worker = "worker" in roles
    return {
        "node_id": node_id, "name": name, "roles": list(roles), "state": "up", "is_leader": is_leader,
        "version": VERSION, "address": "10.0.0.1:7710", "slots": 4 if is_worker else 0,
        "running": 1 if is_worker else 0, "waiting": 0,
        "capacity": {"cpus": 4.0, "memory": float(8 << 30)} if is_worker else {},
        "reserved": {"cpus": 1.0} if is_worker else {},
        "labels": {"os": "debian", "files": "yes"} if is_worker else {},
        "types": ["command", "echo"] if is_worker else [], "clock_offset_s": 0.001, "round_trip_s": 0.0004,
        "drain_reason": "", "seen": 1_767_225_600.0,
    }  # fmt: skip


CLUSTER: Json = {
    "cluster": "default", "node_id": 1, "name": "head", "roles": ["scheduler"], "leader": 1, "leader_name": "head",
    "term": 3, "health": "ok", "why": "", "durability": "local", "schedulers": 1, "workers": 1, "slots": 4,
    "running": 1, "tasks": {"queued": 2, "running": 1}, "version": VERSION,
    "replicas": [
        {
            "node_id": 1, "name": "head", "replication": "leading", "lag_commits": 0, "lag_s": 0.0, "may_lead": True,
            "seen": None, "copied": None,
        },
    ],
    "by_leader": True, "refuses": "", "workers_drained": 0, "slots_drained": 0, "state_dir": "", "problems": [],
}  # fmt: skip
LIVE: Json = {
    "cluster": "default", "health": "ok", "problems": [], "leader": "head", "disks": 1,
    "tasks": {"queued": 2, "running": 1},
    "ended": 0.0, "failed": 0.0, "slots": [1, 4], "reserved": {"cpus": [1.0, 4.0]}, "used": {},
    "owners": [], "waits": [],
    "curves": {"step_s": 5, "running": [], "waiting": [], "ended": [], "failed": []},
}  # fmt: skip
EXPLANATION: Json = {
    "reason": "Resources", "text": "every worker that could run it is busy, and 3 tasks come first", "position": 3,
    "until": None,
    "nodes": [{"node_id": 2, "name": "arm", "fits": False, "ever": True, "why": "all 4 slots are busy"}],
}  # fmt: skip
