"""Round robin holds across clients that open one connection each, and across nodes."""

from collections import Counter
from collections.abc import AsyncGenerator, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from socket import AF_INET6

import pytest

from dataplane.addressing import Address
from tests.netns.lab import Lab, Requester, lab, tcp_request, udp_request
from tests.netns.world import (
    PUBLISHED,
    SUBNET6,
    TCP_PORT,
    UDP_PORT,
    VIP,
    Replica,
    World,
    underlay,
)

pytestmark = pytest.mark.promise("balancing")
SERVERS = tuple(Replica(f"server{n}", 1, 10 + n) for n in range(7))
CLIENTS = tuple(Replica(f"client{n}", 1, 30 + n) for n in range(16))
OTHERS = tuple(Replica(f"other{n}", 1, 60 + n) for n in range(6))
VIP6 = SUBNET6[VIP.packed[-1]]


@dataclass
class Site:
    """One node with the servers. Tasks whose names differ only in the number form a cohort."""

    lab: Lab

    async def apply(self, tasks: Iterable[Replica], backends: Sequence[Replica]) -> None:
        plan = World(1, (*SERVERS, *tasks), tuple(backends), is_dual_stack=True).plan(1)
        sandboxes = [replace(it, cohort=it.id.rstrip("0123456789")) for it in plan.sandboxes]
        await self.lab.nodes[1].apply(replace(plan, sandboxes=tuple(sandboxes)))

    async def connect(
        self, clients: Iterable[Replica], vip: Address = VIP, request: Requester = tcp_request
    ) -> list[str]:
        """Connect once from each client, and return the servers' names."""
        port = TCP_PORT if request is tcp_request else UDP_PORT
        return [(await request(self.lab.sandbox(it), vip, port))[0] for it in clients]


def shares(answers: Iterable[str]) -> list[int]:
    return sorted(Counter(answers).values())


@pytest.fixture
async def site(tmp_path: Path) -> AsyncGenerator[Site]:
    async with lab(tmp_path, nodes=1) as made:
        made.family = AF_INET6
        result = Site(made)
        await result.apply((), SERVERS[:3])
        await made.serve(*SERVERS)
        yield result


async def test_twelve_clients_are_spread_after_each_change_of_the_replicas(site: Site) -> None:
    clients = CLIENTS[:12]
    for count in (3, 2, 4, 5, 7):
        await site.apply(clients, SERVERS[:count])
        expected = shares(str(n % count) for n in range(12))
        assert shares(await site.connect(clients)) == expected
        assert shares(await site.connect(clients, request=udp_request)) == expected
        assert shares(await site.connect(clients, VIP6)) == expected


async def test_clients_are_spread_while_they_and_other_tasks_come_and_go(site: Site) -> None:
    tasks: list[Replica] = []
    for client, other in zip(CLIENTS, OTHERS, strict=False):
        for task in (client, other):
            tasks.append(task)
            await site.apply(tasks, SERVERS[:2])
    answers = dict(zip(CLIENTS, await site.connect(CLIENTS[:6]), strict=False))
    assert shares(answers.values()) == [3, 3]

    kept = [client for client, name in answers.items() if name == SERVERS[0].name]
    await site.apply(kept, SERVERS[:2])
    await site.apply((*kept, *CLIENTS[6:9]), SERVERS[:2])
    assert await site.connect(CLIENTS[6:9]) == [SERVERS[1].name] * 3


async def test_clients_that_run_one_after_another_reach_the_replicas_in_turn(site: Site) -> None:
    answers: list[str] = []
    for client in CLIENTS[:6]:
        await site.apply((), SERVERS[:3])
        await site.apply((client,), SERVERS[:3])
        answers += await site.connect((client,))
    assert shares(answers) == [2, 2, 2]


async def test_nodes_do_not_start_a_published_port_at_the_same_replica(tmp_path: Path) -> None:
    """Independent nodes agree in all 30 rounds with a probability of 1e-9."""
    servers = SERVERS[:3]
    async with lab(tmp_path, nodes=2) as made:
        await made.apply(World(2, servers, servers, ports=()))
        await made.serve(*servers)
        await made.apply(World(2, servers))
        for number in range(30):
            await made.apply(World(2, servers, servers[number % 2 :][:2]))
            answers = {await tcp_request(made.client, underlay(n), PUBLISHED) for n in (1, 2)}
            if len(answers) == 2:
                return
    pytest.fail("both nodes always selected the same replica first")
