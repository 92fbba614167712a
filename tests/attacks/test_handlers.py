"""Attacks by Python handlers on the process pool that runs them.

Each case has a handler from hostile_handlers.py and its task's allowed final states. Whatever the handler does, calls
must succeed again soon, and the daemon must not restart.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, Daemon, eventually

ROOT = Path(__file__).parent.parent.parent
RSS_KIB_MAX = 512 << 10
SUCCEEDED, FAILED, EITHER = {"succeeded"}, {"failed"}, {"succeeded", "failed"}
ATTACKS: dict[str, set[str]] = {
    "nothing": SUCCEEDED,
    "raises_words_it_has_not": FAILED,
    "raises_words_without_end": FAILED,
    "raises_control_characters": FAILED,
    "raises_surrogates": FAILED,
    "raises_system_exit": FAILED,
    "raises_keyboard_interrupt": FAILED,
    "raises_generator_exit": FAILED,
    "raises_memory_error": FAILED,
    "raises_a_group": FAILED,
    "raises_in_a_circle": FAILED,
    "recurses": FAILED,
    "returns_itself": FAILED,
    "returns_deep": FAILED,
    "returns_no_json": FAILED,
    "returns_a_set": EITHER,
    "returns_bytes": EITHER,
    "returns_not_a_number": EITHER,
    "returns_a_huge_number": EITHER,
    "returns_surrogates": FAILED,
    "returns_keys_of_numbers": EITHER,
    "returns_8_mib": FAILED,
    "exits": FAILED,
    "kills_itself": FAILED,
    "breaks_its_memory": FAILED,
    "aborts": FAILED,
    "closes_everything": EITHER,
    "writes_into_every_descriptor": EITHER,
    "prints_16_mib": SUCCEEDED,
    "prints_control_characters": SUCCEEDED,
    "leaves_a_thread": SUCCEEDED,
    "forks_and_both_return": EITHER,
    "ignores_signals": SUCCEEDED,
    "stops_the_collector": EITHER | {"timed_out"},  # Anything that next needs more than ten frames may hang.
    "takes_imports_away": EITHER,
    "has_no_descriptors": EITHER,
}


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    cluster = Cluster(tmp_path_factory.mktemp("handlers"))
    env = {
        "TASKD_NETWORK_MDNS": "false", "TASKD_WORKER_HANDLERS": "tests.attacks.hostile_handlers",
        "TASKD_WORKER_HANDLER_PATH": str(ROOT), "TASKD_WORKER_SLOTS": "2", "TASKD_WORKER_HANDLER_PROCESSES": "2",
    }  # fmt: skip
    node = cluster.add("both", "scheduler,worker", env=env).start()
    try:
        yield node
    finally:
        cluster.close()


def run_attack(daemon: Daemon, name: str, on_lost: str = "fail") -> dict[str, object]:
    task = {"type": "attack", "params": {"name": name}, "timeout": 20, "on_lost": on_lost}
    (task_id,) = daemon.submit(task)
    result: dict[str, object] = daemon.wait([task_id])[task_id]
    return result


@pytest.mark.parametrize(("name", "states"), ATTACKS.items(), ids=ATTACKS)
def test_process_pool_recovers_from_hostile_handler(daemon: Daemon, name: str, states: set[str]) -> None:
    eventually(lambda: run_attack(daemon, "nothing", "retry")["state"] == "succeeded")
    outcome = run_attack(daemon, name)
    assert outcome["state"] in states, outcome
    status, response = daemon.request("GET", f"/v1/tasks/{outcome['id']}")
    assert status == 200, response
    # A handler that wrote to all its descriptors may also kill the next process, along with its pending calls.
    for _ in range(2):  # Once per process.
        eventually(lambda: run_attack(daemon, "nothing", "retry")["state"] == "succeeded")


def test_daemon_is_unharmed_after_all_attacks(daemon: Daemon) -> None:
    assert daemon.process is not None
    assert daemon.process.poll() is None
    log = daemon.log.read_text()
    assert "a bug" not in log
    assert "\x1b" not in log
    status = Path(f"/proc/{daemon.process.pid}/status").read_text()
    peak = next(line for line in status.splitlines() if "VmHWM" in line)
    assert int(peak.split()[1]) < RSS_KIB_MAX
    assert len(ATTACKS) >= 25
