"""The election for a floating address, on a simulated segment in virtual time."""

import heapq
import math
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from random import Random

import pytest

from dataplane.floating.election import (
    FOREIGN_HOLD_S,
    HANDOVER_S,
    LEASE_S,
    SOLE_LEASE_S,
    STEP_S,
    UNFIT_GRACE_S,
    Election,
    Fitness,
)
from dataplane.floating.packets import Beacon, Claim
from tests.support.seeds import simulation_seeds

pytestmark = pytest.mark.promise("floating-address")
ADDRESS = IPv4Address("192.0.2.50")
FAILOVER_S = 1.5
SEEDS = simulation_seeds(8)


@dataclass(eq=False)
class Host:
    """A machine on the segment. Without an election, it has no running daemon."""

    index: int
    election: Election | None = None
    fitness: Fitness = Fitness.FIT
    is_connected: bool = True
    is_hung: bool = False
    expires_at: float = 0.0
    """Time until which the kernel has the address."""
    inbox: list[tuple[bytes, Beacon | Claim]] = field(default_factory=list)

    @property
    def mac(self) -> bytes:
        return self.index.to_bytes(6)


class Segment:
    """Hosts on one link, and a client that follows their announcements."""

    def __init__(self, seed: int, nodes: int | None = None) -> None:
        self.rng = Random(seed)
        self.now = 0.0
        self.loss = 0.0
        self.hosts = [Host(n + 1) for n in range(nodes or self.rng.choice((2, 3, 5, 12)))]
        self.target: Host | None = None
        """The host in the client's ARP cache."""
        self.outage_s = 0.0
        self.broadcasts = 0
        self._steps = [(self.rng.random() * STEP_S, n) for n in range(len(self.hosts))]
        heapq.heapify(self._steps)
        for host in self.hosts:
            self.start(host)

    def start(self, host: Host) -> None:
        holds = host.expires_at > self.now
        host.election, host.inbox = Election(ADDRESS, host.index, holds=holds, now=self.now), []

    def holders(self) -> list[Host]:
        return [it for it in self.hosts if it.is_connected and it.expires_at > self.now]

    def settle(self) -> Host:
        """Return the only holder after a quiet period, and reset the counters."""
        self.run(8 + self.rng.random())
        (holder,) = self.holders()
        assert self.target is holder
        self.outage_s, self.broadcasts = 0.0, 0
        return holder

    def run(self, duration_s: float) -> None:
        end = self.now + duration_s
        while self.now < end:
            at, number = heapq.heappop(self._steps)
            heapq.heappush(self._steps, (at + STEP_S + self.rng.random() * 0.005, number))
            self.outage_s += 0 if self.target in self.holders() else at - self.now
            self.now = at
            self._step(self.hosts[number])

    def announce(self, host: Host) -> None:
        self.target = host
        self._broadcast(host, Claim())

    def _step(self, host: Host) -> None:
        if host.election is None or host.is_hung:
            return
        received, host.inbox = host.inbox, []
        actions = host.election.step(received, host.fitness, self.now)
        if actions.lease_s is not None:
            host.expires_at = self.now + actions.lease_s
        if actions.announce and host.is_connected:
            self.announce(host)
        if actions.beacon is not None and host.is_connected:
            for other in self._broadcast(host, actions.beacon):
                if other.expires_at > self.now and self.rng.random() >= self.loss:
                    host.inbox.append((other.mac, Claim()))

    def _broadcast(self, sender: Host, packet: Beacon | Claim) -> list[Host]:
        self.broadcasts += 1
        others = (it for it in self.hosts if it is not sender and it.is_connected)
        reached = [it for it in others if self.rng.random() >= self.loss]
        for other in reached:
            other.inbox.append((sender.mac, packet))
        return reached


@pytest.fixture(params=SEEDS)
def segment(request: pytest.FixtureRequest) -> Segment:
    return Segment(request.param)


def test_address_moves_in_time_after_power_cut_and_stays(segment: Segment) -> None:
    first = segment.settle()
    first.is_connected, first.election, first.expires_at = False, None, 0.0
    segment.run(5)
    assert segment.outage_s < FAILOVER_S
    second = segment.settle()
    first.is_connected = True
    segment.start(first)
    assert segment.settle() is second


def test_address_moves_in_time_when_standbys_fail_with_holder(segment: Segment) -> None:
    holder = segment.settle()
    survivor = segment.rng.choice([it for it in segment.hosts if it is not holder])
    for host in segment.hosts:
        host.is_connected = host is survivor
    segment.run(5)
    assert segment.outage_s < FAILOVER_S


@pytest.mark.parametrize("fitness", [it for it in Fitness if it is not Fitness.FIT])
def test_unfit_holder_hands_over_without_outage(segment: Segment, fitness: Fitness) -> None:
    holder = segment.settle()
    holder.fitness = fitness
    segment.run(UNFIT_GRACE_S + 2)
    assert segment.outage_s == 0
    assert segment.settle() is not holder


def test_quick_daemon_restart_moves_nothing(segment: Segment) -> None:
    holder = segment.settle()
    holder.election = None
    segment.run(5)
    segment.start(holder)
    holder.fitness = Fitness.UNREADY
    segment.run(2)
    holder.fitness = Fitness.FIT
    segment.run(2)
    assert (segment.outage_s, segment.holders()) == (0, [holder])


@pytest.mark.parametrize("has_just_restarted", [False, True])
def test_hung_holder_loses_address_and_does_not_take_it_back(
    segment: Segment, has_just_restarted: bool
) -> None:
    holder = segment.settle()
    if has_just_restarted:
        segment.start(holder)
        segment.run(2 * STEP_S)
    holder.is_hung = True
    segment.run(LEASE_S + FAILOVER_S)
    assert segment.outage_s < FAILOVER_S
    successor = segment.settle()
    holder.is_hung = False
    assert segment.settle() is successor is not holder


def stall_then_hang(segment: Segment, host: Host, *, keeps_packets: bool = True) -> None:
    """Suspend a daemon for half a lease, give it one step, and suspend it for good."""
    host.is_hung = True
    segment.run(LEASE_S / 2)
    if not keeps_packets:  # the step that stalled has read them
        host.inbox.clear()
    host.is_hung, expires_at = False, host.expires_at
    while host.expires_at == expires_at:
        segment.run(STEP_S / 100)
    host.is_hung = True


@pytest.mark.parametrize("keeps_packets", [False, True])
def test_holder_that_stalls_before_it_hangs_loses_address(
    segment: Segment, keeps_packets: bool
) -> None:
    holder = segment.settle()
    stall_then_hang(segment, holder, keeps_packets=keeps_packets)
    segment.run(LEASE_S + FAILOVER_S)
    assert segment.target is not holder


@pytest.mark.parametrize("gains_standby", [False, True])
def test_stalled_holder_keeps_address_only_without_standby(gains_standby: bool) -> None:
    segment = Segment(0, 2)
    holder, late = segment.hosts
    late.election = None
    segment.settle()
    if gains_standby:
        segment.start(late)
    stall_then_hang(segment, holder)
    segment.run(LEASE_S + FAILOVER_S)
    assert segment.holders() == [late if gains_standby else holder]


def test_two_holders_resolve_after_partition(segment: Segment) -> None:
    segment.settle()
    cut = segment.rng.choice(segment.hosts)
    cut.is_connected = False
    segment.run(5)
    cut.is_connected, segment.target = True, cut
    segment.run(0.7)
    assert segment.holders() == [segment.target]


def test_degraded_node_is_last_resort_and_unready_node_never_holds(segment: Segment) -> None:
    holder = segment.settle()
    degraded, *unready = (it for it in segment.hosts if it is not holder)
    degraded.fitness = Fitness.DEGRADED
    for host in unready:
        host.fitness = Fitness.UNREADY
    holder.is_connected = False
    assert segment.settle() is degraded
    degraded.fitness = Fitness.BARRED
    segment.run(10)
    assert not segment.holders()


@pytest.mark.parametrize("nodes", [1, 3])
def test_address_outlasts_stop_of_all_daemons(nodes: int) -> None:
    segment = Segment(0, nodes)
    segment.settle()
    for host in segment.hosts:
        host.fitness = Fitness.STOPPING
    segment.run(HANDOVER_S + 3 * STEP_S)
    for host in segment.hosts:
        host.election = None
    segment.run(SOLE_LEASE_S - 5)
    assert segment.outage_s == 0


def test_address_of_another_machine_is_left_alone_across_its_reboot() -> None:
    segment = Segment(0, 4)
    foreign = segment.hosts[0]
    foreign.election, foreign.expires_at = None, math.inf
    segment.run(SOLE_LEASE_S + 10)
    foreign.is_connected = False
    segment.run(FOREIGN_HOLD_S - 10)
    assert (segment.holders(), segment.target) == ([], None)
    segment.run(10)
    segment.settle()


@pytest.mark.parametrize("is_power_cut", [False, True])
def test_stopped_holder_is_succeeded_by_node_that_never_heard_it(is_power_cut: bool) -> None:
    segment = Segment(0, 2)
    stopped, late = segment.hosts
    late.election = None
    segment.settle()
    stopped.election = None
    segment.start(late)
    segment.run(30)
    stopped.is_connected = not is_power_cut
    segment.run(SOLE_LEASE_S)
    assert segment.holders() == [late]
    assert segment.outage_s < FAILOVER_S


def test_holder_yields_silently_to_another_machine(segment: Segment) -> None:
    foreign = segment.hosts[0]
    foreign.election = None
    segment.settle()
    foreign.expires_at = math.inf
    segment.announce(foreign)
    segment.run(1.5)
    assert (segment.holders(), segment.outage_s) == ([foreign], 0)


def test_broadcast_rate_does_not_grow_with_cluster() -> None:
    segment = Segment(0, 50)
    segment.settle()
    segment.run(5)
    assert segment.broadcasts <= 5 * 9


def test_one_holder_remains_after_random_faults(segment: Segment) -> None:
    rng, segment.loss = segment.rng, 0.2
    for _ in range(60):
        host = rng.choice(segment.hosts)
        host.is_connected, host.is_hung = rng.random() < 0.7, rng.random() < 0.2
        host.fitness = rng.choice([Fitness.FIT, *Fitness])
        if rng.random() < 0.2:
            segment.start(host)
        segment.run(rng.random() * 2)
    segment.loss = 0.0
    for host in segment.hosts:
        host.is_connected, host.is_hung, host.fitness = True, False, Fitness.FIT
    segment.settle()
