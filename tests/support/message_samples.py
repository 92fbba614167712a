"""Hypothesis strategies and samples for every message type."""

from hypothesis import strategies as st

from taskd.protocol import messages as msg
from taskd.util.formats.problem import Problem

unsigned = st.integers(0, (1 << 63) - 1)
names = st.text(st.characters(exclude_categories=["Cs", "Cc", "Cf", "Zl", "Zp"]), max_size=40)
ids = st.binary(min_size=16, max_size=16)
times = st.floats(allow_nan=False)
bodies = st.binary(max_size=3000)

epochs = st.integers(0, (1 << 48) - 1)
terms = st.builds(msg.Term, epochs, unsigned, unsigned)
keys = st.builds(msg.AttemptKey, ids, unsigned, terms, unsigned)
many_keys = st.lists(keys, max_size=5).map(tuple)
roles = st.sampled_from([("scheduler",), ("worker",), ("scheduler", "worker")])
nodes = st.builds(msg.NodeInfo, unsigned, names, roles, ids, unsigned, names)
handlers = st.builds(msg.HandlerInfo, names, bodies, names, names)
amounts = st.dictionaries(names, unsigned, max_size=4)
offers = st.builds(
    msg.Offer, st.integers(0, 1_000_000), amounts, st.dictionaries(names, names, max_size=4),
    st.lists(names, max_size=3).map(tuple), st.lists(handlers, max_size=3).map(tuple),
)  # fmt: skip
gpus = st.builds(msg.GpuUsage, names, names, st.none() | unsigned, unsigned, st.none() | st.floats(0, 1), st.booleans())
many_gpus = st.lists(gpus, max_size=3).map(tuple)
device_names = st.dictionaries(names, st.lists(names, max_size=3).map(tuple), max_size=2)
held_devices = st.builds(msg.AttemptDevices, keys, device_names)
assignments = st.builds(msg.Assignment, keys, bodies)
timestamps = st.floats(0, 1e11)
progress = st.builds(msg.AttemptProgress, st.none() | st.floats(0, 1), names)
snapshots = st.builds(
    msg.DirectorySnapshot,
    st.just(1),
    st.just("0" * 64),
    st.just(()),
    st.just("1" * 64),
    st.just(9),
    timestamps,
    timestamps,
    st.booleans(),
)
started = st.builds(
    msg.AttemptStarted,
    keys,
    timestamps,
    st.none() | progress,
    st.none() | st.builds(msg.SnapshotStatus, st.just(msg.AttemptOrigin("copy", "", "")), snapshots, st.just("")),
)
finished = st.builds(msg.AttemptEnded, keys, st.integers(0, 255), timestamps, timestamps, bodies)

commit_ids = st.builds(msg.CommitId, terms, unsigned)
many_commit_ids = st.lists(commit_ids, max_size=4).map(tuple)
ids = st.binary(min_size=16, max_size=16)
many_ids = st.lists(ids, max_size=4).map(tuple)
rows = st.builds(
    msg.TaskRow, ids, st.integers(0, 255), st.integers(-1_000_000, 1_000_000), names, names, names, names, times, times,
    times, epochs, unsigned, unsigned, unsigned, bodies, bodies,
)  # fmt: skip
many_rows = st.lists(rows, max_size=3).map(tuple)
many_metadata_rows = st.lists(
    st.builds(msg.MetadataRow, st.just("queue"), names, names, bodies, times, times, commit_ids, commit_ids), max_size=3
).map(tuple)

BY_KIND: dict[type[msg.Message], st.SearchStrategy[msg.Message]] = {
    msg.Hello: st.builds(msg.Hello, unsigned, names, nodes),
    msg.Ping: st.builds(msg.Ping, unsigned, timestamps),
    msg.Pong: st.builds(msg.Pong, unsigned, timestamps),
    msg.Goodbye: st.builds(msg.Goodbye, names),
    msg.Request: st.builds(
        msg.Request, unsigned, names, st.booleans(), st.sampled_from(["GET", "POST"]), names, bodies, st.booleans()
    ),
    msg.RequestPart: st.builds(msg.RequestPart, unsigned, bodies, st.booleans()),
    msg.Response: st.builds(msg.Response, unsigned, st.integers(100, 599), names, bodies, st.booleans()),
    msg.ResponsePart: st.builds(msg.ResponsePart, unsigned, bodies, st.booleans()),
    msg.Taken: st.builds(msg.Taken, unsigned, unsigned),
    msg.Abandon: st.builds(msg.Abandon, unsigned, st.booleans()),
    msg.Leading: st.builds(msg.Leading, st.none() | terms),
    msg.Problems: st.builds(
        msg.Problems, st.lists(st.builds(Problem, st.just("disk"), names, names), max_size=4).map(tuple)
    ),
    msg.Schedulers: st.builds(
        msg.Schedulers,
        st.integers(0, 65_535),
        st.lists(st.builds(msg.SchedulerAddress, unsigned, names), max_size=4).map(tuple),
    ),
    msg.Claim: st.builds(msg.Claim, terms, many_commit_ids),
    msg.Denied: st.builds(msg.Denied, terms, st.none() | terms, st.none() | terms),
    msg.Attach: st.builds(msg.Attach, terms, many_commit_ids),
    msg.Wanted: st.builds(msg.Wanted, terms, many_commit_ids),
    msg.Page: st.builds(
        msg.Page,
        terms,
        unsigned,
        many_rows,
        many_commit_ids,
        st.booleans(),
        st.none() | many_ids,
        ids,
        ids,
        many_metadata_rows,
    ),
    msg.PageTaken: st.builds(msg.PageTaken, terms, unsigned),
    msg.Replicate: st.builds(
        msg.Replicate, terms, unsigned, many_rows, many_ids, many_commit_ids, st.booleans(), many_metadata_rows
    ),
    msg.Replicated: st.builds(msg.Replicated, terms, unsigned),
    msg.HandOver: st.builds(msg.HandOver, terms, unsigned),
    msg.Register: st.builds(msg.Register, offers, many_keys, many_keys, st.none() | terms),
    msg.Inventory: st.builds(msg.Inventory, unsigned, many_keys),
    msg.Started: st.builds(msg.Started, st.lists(started, max_size=4).map(tuple)),
    msg.Finished: st.builds(msg.Finished, st.lists(finished, max_size=4).map(tuple)),
    msg.Offering: st.builds(msg.Offering, offers),
    msg.DevicesHeld: st.builds(msg.DevicesHeld, st.lists(held_devices, max_size=4).map(tuple)),
    msg.Usage: st.builds(
        msg.Usage, st.integers(0, 1000), st.floats(0, 1), unsigned, unsigned, st.none() | unsigned, many_gpus
    ),
    msg.Registered: st.builds(msg.Registered, terms),
    msg.Run: st.builds(msg.Run, terms, st.lists(assignments, max_size=4).map(tuple)),
    msg.Cancel: st.builds(msg.Cancel, terms, many_keys),
    msg.Recall: st.builds(msg.Recall, terms, many_keys),
    msg.Preempt: st.builds(msg.Preempt, terms, keys),
    msg.Signal: st.builds(msg.Signal, terms, keys, st.integers(1, 64), st.sampled_from(["all", "script", "steps"])),
    msg.DownloadAhead: st.builds(msg.DownloadAhead, terms, st.tuples(st.text("0123abc", max_size=64))),
    msg.Enter: st.builds(msg.Enter, terms, keys, st.binary(min_size=16, max_size=16).map(bytes.hex)),
    msg.Acknowledged: st.builds(msg.Acknowledged, terms, many_keys),
}
messages = st.one_of(list(BY_KIND.values()))

_TERM = msg.Term(3, 17, 99)
_KEYS = (msg.AttemptKey(bytes(16), 1, _TERM, 5),)
_COMMIT_IDS = (msg.CommitId(_TERM, 5),)
_NODE_ROW = msg.MetadataRow(
    "node", "", "7", b'[7,"seven",["worker"],null,1.0]', 0.0, 1.0, _COMMIT_IDS[0], _COMMIT_IDS[0]
)
_ROW = msg.TaskRow(bytes(16), 3, 0, "default", "command", "", "root", 1.0, 1.0, 0.0, 3, 17, 99, 5, b"", b"")
_OFFER = msg.Offer(2, {"cpus": 2000}, {"os": "linux"}, ("command",))
ONE_OF_EACH: tuple[msg.Message, ...] = (
    msg.Hello(1, "default", msg.NodeInfo(7, "seven", ("worker",), bytes(16), 1, "1.0")),
    msg.Ping(1, 2.0),
    msg.Pong(1, 2.0),
    msg.Goodbye("bye"),
    msg.Request(1, "root", True, "GET", "/v1/tasks", b"", True),
    msg.RequestPart(1, b"", True),
    msg.Response(1, 200, "application/json", b"{}", True),
    msg.ResponsePart(1, b"", True),
    msg.Taken(1, 1),
    msg.Abandon(1, True),
    msg.Leading(_TERM),
    msg.Problems((Problem("disk", "the disk is full", "df -h", "/var", 5.0, "0 bytes free", "ana"),), "3fa0"),
    msg.Schedulers(7710, (msg.SchedulerAddress(7, "10.0.0.7:7710"),)),
    msg.Claim(_TERM, _COMMIT_IDS),
    msg.Denied(_TERM, None, _TERM),
    msg.Attach(_TERM, _COMMIT_IDS),
    msg.Wanted(_TERM, ()),
    msg.Page(_TERM, 1, (_ROW,), _COMMIT_IDS, True, (bytes(16),), metadata=(_NODE_ROW,)),
    msg.PageTaken(_TERM, 1),
    msg.Replicate(_TERM, 1, (_ROW,), (bytes(16),), (), True, (_NODE_ROW,)),
    msg.Replicated(_TERM, 1),
    msg.HandOver(_TERM, 1),
    msg.Register(_OFFER, _KEYS, (), None, b"", _KEYS[0]),
    msg.Inventory(1, _KEYS),
    msg.Started((msg.AttemptStarted(_KEYS[0], 1.0),)),
    msg.Finished((msg.AttemptEnded(_KEYS[0], 0, 1.0, 2.0),)),
    msg.Offering(_OFFER),
    msg.DevicesHeld((msg.AttemptDevices(_KEYS[0], {"gpus": ("0",)}),)),
    msg.Usage(8, 0.5, 1 << 34, 1 << 33, 1 << 40, (msg.GpuUsage("0", "T4", 1 << 34, 0, None, True),)),
    msg.Registered(_TERM),
    msg.Run(_TERM, (msg.Assignment(_KEYS[0], b""),)),
    msg.Cancel(_TERM, _KEYS),
    msg.Recall(_TERM, _KEYS),
    msg.Preempt(_TERM, _KEYS[0]),
    msg.Signal(_TERM, _KEYS[0], 10, "steps"),
    msg.DownloadAhead(_TERM, ("0" * 64,)),
    msg.Enter(_TERM, _KEYS[0], "0" * 32),
    msg.Acknowledged(_TERM, _KEYS),
)
