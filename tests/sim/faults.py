"""Fault injection: one function per fault kind, which injects the fault once and schedules its repair.

Each run chooses how often each kind occurs. The target and duration are chosen at injection time, all from one seed.
"""

from collections.abc import Callable
from random import Random

from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.spec import to_milli_units
from tests.sim.disk import JournalFile
from tests.sim.host import Host
from tests.sim.network import NetworkLink
from tests.sim.simulation import Simulation

Fault = Callable[[Simulation, Random], bool]
FAULTS: dict[str, tuple[Fault, float]] = {}
"""By name: the fault function and its relative weight. The function returns whether it found a target."""

LOCAL_DISK_FAULTS = ("failed_commit", "failed_read", "full_disk", "low_disk", "wiped_disk", "old_copy", "impostor")

EXTERNAL_FAULTS = ("poison", "skew", "clock_leap", "long_absence", "broken_worker", "long_partition", "suspend")
"""Faults that are injected elsewhere: poison tasks, initial clock skew and leaps of years (clocks.py), schedulers that
are down for months (absences.py), workers that cannot start programs (placement.py), and partitions and suspends during
long commands (partitions.py).
"""


def fault(weight: float) -> Callable[[Fault], Fault]:
    """Register a fault kind."""

    def register(function: Fault) -> Fault:
        FAULTS[function.__name__] = (function, weight)
        return function

    return register


def inject(sim: Simulation, kind: str) -> None:
    """Inject a fault, if it has a possible target."""
    if sim.shared is not None and kind in LOCAL_DISK_FAULTS:
        return
    if not sim.is_healed and FAULTS[kind][0](sim, sim.engine.random):
        sim.count_fault(kind)


def _running(sim: Simulation, is_scheduler: bool | None = None) -> list[Host]:
    return [
        host for host in sim.members
        if host.is_up and host.paused_since is None and (is_scheduler is None or host.is_scheduler == is_scheduler)
    ]  # fmt: skip


def _any_running(sim: Simulation, random: Random, is_scheduler: bool | None = None) -> Host | None:
    """Pick a running host, favoring schedulers because they have more state to lose."""
    hosts = _running(sim, is_scheduler)
    if is_scheduler is None and random.random() < 0.5:
        hosts = [host for host in hosts if host.is_scheduler] or hosts
    return random.choice(hosts) if hosts else None


def _leader(sim: Simulation, random: Random) -> Host | None:
    leaders = [host for host in sim.leaders() if host.paused_since is None]
    return random.choice(leaders) if leaders else None


# -- Processes and machines --------------------------------------------------------------------------------------------


def _take_down(sim: Simulation, host: Host | None, random: Random, act: Callable[[Host], None]) -> bool:
    if host is None:
        return False
    act(host)
    sim.restart_later(host, random.choice((random.uniform(0.05, 0.5), random.uniform(0.5, 4.0), 8.0)))
    return True


@fault(2.0)
def kill(sim: Simulation, random: Random) -> bool:
    """SIGKILL any daemon."""
    return _take_down(sim, _any_running(sim, random), random, Host.kill)


@fault(2.0)
def kill_leader(sim: Simulation, random: Random) -> bool:
    """SIGKILL a leader."""
    return _take_down(sim, _leader(sim, random), random, Host.kill)


@fault(1.0)
def power(sim: Simulation, random: Random) -> bool:
    """Cut the power of a machine. Its peers are not notified."""
    return _take_down(sim, _any_running(sim, random), random, Host.lose_power)


@fault(0.3)
def blackout(sim: Simulation, random: Random) -> bool:
    """Cut the power of all machines."""
    hosts = _running(sim)
    for host in hosts:
        _take_down(sim, host, random, Host.lose_power)
    return bool(hosts)


@fault(2.0)
def crash_amid(sim: Simulation, random: Random) -> bool:
    """Crash a daemon between two effects of one tick."""
    host = _any_running(sim, random)
    if host is not None:
        host.effects_left = random.choice((random.randint(0, 5), random.randint(0, 60)))
    return host is not None


@fault(1.0)
def die_before_commit(sim: Simulation, random: Random) -> bool:
    """Crash a scheduler before its next commit reaches the disk."""
    host = _any_running(sim, random, True)
    if host is not None:
        host.dies_at_commit = "before"
    return host is not None


@fault(1.0)
def die_after_commit(sim: Simulation, random: Random) -> bool:
    """Crash a scheduler after its next commit is durable but before it is notified."""
    host = _any_running(sim, random, True)
    if host is not None:
        host.dies_at_commit = "after"
    return host is not None


@fault(1.5)
def pause(sim: Simulation, random: Random) -> bool:
    """Pause a daemon briefly, which should go mostly unnoticed."""
    host = _any_running(sim, random)
    if host is not None:
        host.pause(random.uniform(0.1, 1.2))
    return host is not None


@fault(2.0)
def long_pause(sim: Simulation, random: Random) -> bool:
    """SIGSTOP a daemon for long enough that the others continue without it."""
    host = _leader(sim, random) if random.random() < 0.5 else _any_running(sim, random)
    if host is not None:
        host.pause(random.choice((random.uniform(1.2, 4.0), random.uniform(2.0, 20.0))))
    return host is not None


@fault(1.5)
def stop(sim: Simulation, random: Random) -> bool:
    """Stop a daemon gracefully and start it later."""
    host = _any_running(sim, random)
    if host is not None:
        host.stop(random.choice((0.1, 1.0)), random.choice((0.1, 2.0, 6.0)))
    return host is not None


@fault(2.0)
def restart(sim: Simulation, random: Random) -> bool:
    """Restart a daemon gracefully, as after an upgrade. Occasionally stop it during the restart."""
    host = _any_running(sim, random)
    if host is not None:
        host.restart(1.0)
        if random.random() < 0.1:
            host.stop(0.5, 1.0)
    return host is not None


# -- Clocks ------------------------------------------------------------------------------------------------------------


@fault(1.0)
def clock_jump(sim: Simulation, random: Random) -> bool:
    """Step a machine's clock."""
    host = random.choice(sim.members)
    jump_s = random.choice((-5.0, -0.5, 0.5, 5.0, 30.0))
    # A jump that cancels most of the skew leaves a small one, but earlier timestamps are off by the whole jump.
    sim.clock_error_s = max(sim.clock_error_s, abs(host.skew_s + jump_s), abs(jump_s))
    host.set_clock(host.skew_s + jump_s)
    return True


# -- The network -------------------------------------------------------------------------------------------------------


def _cut(sim: Simulation, random: Random, links: list[NetworkLink], longest_s: float = 10.0) -> bool:
    for link in links:
        link.cut()
    duration_s = random.choice((random.uniform(0.1, 2.4), random.uniform(2.4, longest_s)))
    sim.engine.after(duration_s, _heal, links)
    return bool(links)


def _heal(links: list[NetworkLink]) -> None:
    for link in links:
        link.heal()


def _random_pair(sim: Simulation, random: Random) -> tuple[Host, Host] | None:
    """Pick a scheduler and another machine."""
    one = random.choice(sim.schedulers)
    others = [host for host in sim.members if host is not one]
    return (one, random.choice(others)) if others else None


def _links_between(sim: Simulation, ones: list[Host], others: list[Host]) -> list[NetworkLink]:
    pairs = [(one, other) for one in ones for other in others]
    return [link for one, other in pairs for link in (sim.link(one, other), sim.link(other, one))]


@fault(1.5)
def cut_one_way(sim: Simulation, random: Random) -> bool:
    """Cut the link between two machines in one direction only."""
    pair = _random_pair(sim, random)
    if pair is None:
        return False
    one, other = pair if random.random() < 0.5 else pair[::-1]
    return _cut(sim, random, [sim.link(one, other)])


@fault(1.5)
def cut(sim: Simulation, random: Random) -> bool:
    """Cut the link between two machines in both directions."""
    pair = _random_pair(sim, random)
    return pair is not None and _cut(sim, random, _links_between(sim, [pair[0]], [pair[1]]))


@fault(1.5)
def isolate_leader(sim: Simulation, random: Random) -> bool:
    """Disconnect the leader from all other machines."""
    host = _leader(sim, random)
    return host is not None and _cut(
        sim, random, _links_between(sim, [host], [it for it in sim.hosts if it is not host]), 15.0
    )


@fault(1.5)
def isolate(sim: Simulation, random: Random) -> bool:
    """Disconnect a machine from all others."""
    host = random.choice(sim.members)
    return _cut(sim, random, _links_between(sim, [host], [it for it in sim.hosts if it is not host]), 15.0)


@fault(2.0)
def partition(sim: Simulation, random: Random) -> bool:
    """Split the machines into two groups that cannot reach each other."""
    side = [random.random() < 0.5 for _ in sim.hosts]
    ones = [host for host, is_one in zip(sim.hosts, side, strict=True) if is_one]
    others = [host for host, is_one in zip(sim.hosts, side, strict=True) if not is_one]
    return _cut(sim, random, _links_between(sim, ones, others), 20.0)


@fault(0.8)
def flap(sim: Simulation, random: Random) -> bool:
    """Cut and heal a link repeatedly."""
    pair = _random_pair(sim, random)
    if pair is None:
        return False
    links = _links_between(sim, [pair[0]], [pair[1]])
    period_s = random.choice((0.3, 1.0, 3.5))
    for number in range(random.randint(3, 6)):
        sim.engine.after(2 * number * period_s, _flap_once, sim, links, period_s)
    return True


def _flap_once(sim: Simulation, links: list[NetworkLink], period_s: float) -> None:
    if not sim.is_healed:
        for link in links:
            link.cut()
        sim.engine.after(period_s, _heal, links)


@fault(1.5)
def reset(sim: Simulation, random: Random) -> bool:
    """Reset a connection at both ends, dropping the tail of the data in flight."""
    host = _any_running(sim, random)
    if host is None or not host.peers.open:
        return False
    end = random.choice(list(host.peers.open.values()))
    for side in (end, end.other):
        side.pipe.end(is_truncated=True)
    return True


@fault(1.0)
def half_open(sim: Simulation, random: Random) -> bool:
    """Drop a connection at one end. The other end notices only when it sends its next heartbeat."""
    host = _any_running(sim, random)
    if host is None or not host.peers.open:
        return False
    end = random.choice(list(host.peers.open.values()))
    end.pipe.discard()
    end.close("forgotten", notifies_peer=False)
    sim.engine.after(0.5 * random.random(), _detect_reset, end.other)
    return True


def _detect_reset(end: object) -> None:
    from tests.sim.network import ConnectionEnd

    assert isinstance(end, ConnectionEnd)
    if end.is_open:
        end.peers.host.deliver(end.close, "reset by peer")


@fault(0.8)
def second_connection(sim: Simulation, random: Random) -> bool:
    """Open a duplicate connection, so that one of the two must be closed."""
    host = _any_running(sim, random)
    if host is None:
        return False
    targets = [
        end.other.peers.host for end in host.peers.open.values()
        if end.is_outbound and end.is_open and end.other.peers.host.is_up and end.other.is_open
    ]  # fmt: skip
    if not targets:
        return False
    host.peers.connect_to(random.choice(targets))
    return True


@fault(1.0)
def slow_link(sim: Simulation, random: Random) -> bool:
    """Add latency between two machines."""
    pair = _random_pair(sim, random)
    if pair is None:
        return False
    delay_s = random.choice((0.05, 0.3, 1.0))
    for link in _links_between(sim, [pair[0]], [pair[1]]):
        link.delay_s, link.jitter_s = delay_s, delay_s / 2
        sim.engine.after(random.uniform(1.0, 8.0), _speed_up, sim, link)
    return True


def _speed_up(sim: Simulation, link: NetworkLink) -> None:
    link.delay_s, link.jitter_s = sim.link_latency_s


@fault(0.8)
def jitter(sim: Simulation, random: Random) -> bool:
    """Add jitter to all links."""
    for link in sim.links():
        link.jitter_s = random.choice((0.01, 0.1, 0.4))
        sim.engine.after(random.uniform(1.0, 6.0), _speed_up, sim, link)
    return True


# -- Disks -------------------------------------------------------------------------------------------------------------


@fault(1.0)
def failed_commit(sim: Simulation, random: Random) -> bool:
    """Fail the next commit, which may have been written nevertheless."""
    host = _any_running(sim, random, True)
    if host is not None:
        host.fails_commit = True
    return host is not None


@fault(0.7)
def failed_read(sim: Simulation, random: Random) -> bool:
    """Fail the next read."""
    host = _any_running(sim, random, True)
    if host is not None:
        host.fails_read = True
    return host is not None


@fault(0.7)
def full_disk(sim: Simulation, random: Random) -> bool:
    """Fail all commits for a while."""
    host = _any_running(sim, random, True)
    if host is None:
        return False
    host.is_full = True
    sim.engine.after(random.uniform(0.5, 6.0), _free_disk, host)
    return True


def _free_disk(host: Host) -> None:
    host.is_full = False


@fault(0.7)
def low_disk(sim: Simulation, random: Random) -> bool:
    """Report low disk space: enough for existing tasks, but not for new ones."""
    host = _any_running(sim, random, True)
    if host is None:
        return False
    host.handle_event(ev.SpaceChanged(is_low=True))
    sim.engine.after(
        random.uniform(1.0, 10.0), host.deliver_to_boot, host.boot, host.handle_event, ev.SpaceChanged(is_low=False)
    )
    return True


@fault(1.0)
def slow_disk(sim: Simulation, random: Random) -> bool:
    """Slow down commits for a while."""
    host = _any_running(sim, random, True)
    if host is None:
        return False
    host.commit_s = random.choice((0.02, 0.2, 1.5))
    sim.engine.after(random.uniform(1.0, 8.0), _speed_up_disk, host)
    return True


def _speed_up_disk(host: Host) -> None:
    host.commit_s = 0.002


@fault(0.8)
def wiped_disk(sim: Simulation, random: Random) -> bool:
    """Restart a scheduler with an empty disk."""
    host = _any_running(sim, random, True)
    if host is None:
        return False
    host.kill()
    sim.lose_database(host, sim.new_database())
    sim.restart_later(host, random.choice((0.2, 3.0)))
    return True


@fault(0.8)
def old_copy(sim: Simulation, random: Random) -> bool:
    """Restore a scheduler's disk from an old backup."""
    host = _any_running(sim, random, True)
    if host is None:
        return False
    sim.engine.after(random.uniform(0.5, 10.0), _restore, sim, host, host.database.copy())
    return True


def _restore(sim: Simulation, host: Host, backup: object) -> None:
    from tests.sim.disk import Database

    assert isinstance(backup, Database)
    if not sim.is_healed and host.database.store_id == backup.store_id:
        host.kill()
        sim.lose_database(host, backup)
        sim.restart_later(host)


@fault(0.6)
def lost_journal(sim: Simulation, random: Random) -> bool:
    """Restart a worker without its journal."""
    hosts = [host for host in _running(sim) if host.is_worker]
    if not hosts:
        return False
    host = random.choice(hosts)
    host.kill()
    host.journal = JournalFile()
    sim.restart_later(host)
    return True


# -- Operators ---------------------------------------------------------------------------------------------------------


@fault(0.6)
def changed_offer(sim: Simulation, random: Random) -> bool:
    """Make a worker unavailable for a few seconds, sometimes preempting its tasks, and then change its slot count."""
    hosts = [host for host in _running(sim) if host.is_worker]
    if not hosts:
        return False
    host = random.choice(hosts)
    slots = random.randint(1, 3)
    host.offer = replace(host.offer, slots=slots, capacity=host.offer.capacity | {"cpus": to_milli_units(slots)})
    unavailable = replace(host.offer, slots=0, unavailable_reason="paused")
    host.should_move_tasks |= slots == 1
    host.deliver(host.handle_event, ev.OfferChanged(unavailable, stops_running=slots == 1))
    sim.engine.after(float(slots), lambda: host.deliver(host.handle_event, ev.OfferChanged(host.offer)))
    return True


@fault(0.4)
def impostor(sim: Simulation, random: Random) -> bool:
    """Temporarily start another machine with a scheduler's node ID."""
    if len(sim.hosts) > len(sim.members):
        return False
    original = random.choice(sim.schedulers)
    host = sim.add(original.node_id, "scheduler", settings=original.settings)
    host.is_retired = True
    host.name += "x"
    host.start()
    sim.engine.after(random.uniform(1.0, 6.0), _retire, sim, host)
    return True


def _retire(sim: Simulation, host: Host) -> None:
    host.kill()
    sim.lose_database(host, sim.new_database())
