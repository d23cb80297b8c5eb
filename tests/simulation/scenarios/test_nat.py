"""Each pair of nodes in an encrypted cluster uses the address at which the peer answers."""

import time
from collections.abc import Iterator

import pytest

from cluster.api.dashboard.sampling import Totals, read_links
from cluster.model.node import GOSSIP_PORT
from deploy.demo.traffic import PORT
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.system.nat import Nat
from tests.simulation.simulator.system.network import Packet
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster, SimulatedNode
from tests.support.remedies import findings, remedied, wait_for_remedy

HOME, MOVED, OTHER_HOME = "198.51.100.1", "198.51.100.2", "198.51.100.3"
MOVE_S = 30.0


def in_cloud(world: World, name: str, number: int) -> Machine:
    """Boot a machine with 1:1 NAT."""
    private = f"172.31.0.{number}"
    return world.add_machine(name, private, Nat("cloud", f"203.0.113.{number}", exposed=private))


def public(machine: Machine) -> str:
    return (machine.interface.nat or machine).address


def form(world: World, advertise: str = "", **join_at: str) -> SimulatedCluster:
    """Form a cluster of all machines, which join at the first one's public address by default."""
    manager, *workers = map(SimulatedNode, world.machines.values())
    manager.hivewire(f"swarm init --encrypt --advertise-addr '{advertise}'")
    token = manager.hivewire("swarm join-token -q worker")
    for worker in workers:
        address = join_at.get(worker.name, public(world.machines[manager.name]))
        worker.hivewire(f"swarm join --token {token} {address}")
    manager.hivewire(f"service create -d --name web --mode global -p {PORT}:80 nginx")
    return SimulatedCluster([manager, *workers], world)


def unreached(world: World) -> Iterator[str]:
    """Describe each node that does not reach every replica."""
    for machine in world.machines.values():
        tasks = [machine.request(PORT) for _ in world.machines]
        if (count := len({it.task_id for it in tasks if it})) < len(tasks):
            yield f"{machine} reaches {count} replicas"


def assert_healthy(cluster: SimulatedCluster, within_s: float = MOVE_S) -> None:
    cluster.world.converge(lambda: unreached(cluster.world), within_s)
    cluster.world.converge(lambda: (text for it in cluster.nodes for _, text in findings(it)))


def address_in_use(node: SimulatedNode, peer: str) -> str:
    rows = node.hivewire("gossip members --format '{{.Node}} {{.Address}}'").splitlines()
    return next(row.split()[-1] for row in rows if row.startswith(peer)).partition(":")[0]


def broken_links(machine: Machine) -> list[tuple[str, str]]:
    assert machine.node is not None
    links = read_links(machine.node, Totals()).values()
    return [(it.state, it.address) for it in links if it.state != "alive"]


def tunnel_hosts(machine: Machine) -> set[str]:
    return {host for host, _ in machine.driver.endpoints.values()}


@pytest.mark.promise("nat")
@simulated
def test_sites_use_their_lans_and_follow_a_new_public_address(world: World) -> None:
    m1, c2 = in_cloud(world, "m1", 11), in_cloud(world, "c2", 12)
    router = Nat("home", HOME)
    h1, h2 = (world.add_machine(f"h{it}", f"192.168.1.1{it}", router) for it in (1, 2))
    cluster = form(world, public(m1))
    assert_healthy(cluster)
    assert tunnel_hosts(m1) == {c2.address, HOME}
    assert tunnel_hosts(h1) == {h2.address, public(m1), public(c2)}
    assert address_in_use(cluster["h2"], "h1") == h1.address

    router.renumber(MOVED)
    time.sleep(MOVE_S - 10)
    assert_healthy(cluster, within_s=0)
    assert address_in_use(cluster["c2"], "h1") == address_in_use(cluster["c2"], "h2") == MOVED

    with cluster["c2"].assert_no_outage():
        cluster["c2"].stop_daemon()
        cluster["c2"].start_daemon()
        time.sleep(5)
    cluster["m1"].hivewire("service update --force --update-parallelism 0 web")
    world.converge(lambda: unreached(world))


@pytest.mark.slow
@simulated
def test_outside_host_joins_a_cloud_that_advertises_private_addresses(world: World) -> None:
    m1, c2 = in_cloud(world, "m1", 11), in_cloud(world, "c2", 12)
    outside = world.add_machine("w1")
    cluster = form(world, c2=m1.address)
    assert_healthy(cluster)
    assert tunnel_hosts(outside) == {public(m1), public(c2)}
    cluster["m1"].hivewire("swarm ca --rotate")  # waits until every node has renewed
    cluster["w1"].reboot()
    assert_healthy(cluster)
    with cluster.cloned("w1") as copy:
        copy.power_on()
        wait_for_remedy(copy, "host-is-copy")


@pytest.mark.slow
@simulated
def test_home_host_joins_a_manager_that_advertises_a_private_address(world: World) -> None:
    in_cloud(world, "m1", 11)
    world.add_machine("h1", "192.168.1.11", Nat("home", HOME))
    assert_healthy(form(world))


@pytest.mark.slow
@simulated
def test_two_homes_meet_again_after_one_gets_a_new_address(world: World) -> None:
    world.add_machine("m1")
    world.add_machine("h1", "192.168.1.11", router := Nat("home", HOME))
    world.add_machine("h2", "192.168.1.12", Nat("other home", OTHER_HOME))
    cluster = form(world)
    world.converge(lambda: unreached(world))
    router.renumber(MOVED)
    assert_healthy(cluster)


@simulated
def test_host_behind_nat_is_judged_by_its_tunnel(world: World) -> None:
    m1 = world.add_machine("m1")
    router = Nat("home", HOME)
    h1, _ = (world.add_machine(f"h{it}", f"192.168.1.1{it}", router) for it in (1, 2))
    cluster = form(world)
    options = "--constraint node.hostname==h1 -p 9000:80"
    cluster["m1"].hivewire(f"service create --name only {options} nginx")
    with cluster["m1"].assert_no_outage(9000):
        cluster["h1"].stop_daemon()
        time.sleep(20)
        cluster["h1"].start_daemon()
        time.sleep(5)
    cluster["h1"].stop_daemon()
    with world.partition([m1], [h1]):
        world.wait_until("the silent host is dropped", lambda: len(m1.driver.plan.peers) == 1, 20)
    world.wait_until("its task answers again", lambda: m1.request(9000), 15)
    cluster["h1"].start_daemon()
    time.sleep(5)
    h1.power_off()
    world.wait_until("the dead host is dropped", lambda: len(m1.driver.plan.peers) == 1, 20)


@simulated
def test_host_that_has_rejoined_answers_only_for_its_new_node(world: World) -> None:
    m1, w1 = world.add_machine("m1"), world.add_machine("w1")
    manager, worker = SimulatedNode(m1), SimulatedNode(w1)
    manager.hivewire("swarm init --no-encrypt")
    join = f"swarm join --token {manager.hivewire('swarm join-token -q worker')} {m1.address}"
    worker.hivewire(join)
    manager.hivewire(f"service create --name web --mode global -p {PORT}:80 nginx")
    with world.partition([m1], [w1]):
        worker.hivewire("swarm leave --force")
    worker.hivewire(join)
    time.sleep(40)
    assert [it.index for it in m1.driver.plan.peers] == [3]
    worker.kill_daemon()
    time.sleep(40)
    assert [it.index for it in m1.driver.plan.peers] == [3]


@pytest.mark.promise("gossip-identity")
@pytest.mark.remedy("nat-blocked")
@simulated
def test_nodes_that_nat_separates_are_named_and_never_use_their_relay(world: World) -> None:
    in_cloud(world, "m1", 11)
    h1 = world.add_machine("h1", "192.168.1.11", router := Nat("home", HOME))
    world.add_machine("h2", "192.168.1.12", Nat("mobile", OTHER_HOME, is_symmetric=True))
    cluster = form(world, "203.0.113.11")
    saying = "Forward 7946/udp and 7947/udp"
    with remedied(cluster["m1"], "nat-blocked", saying) as remedy:
        assert "node h1 cannot reach h2" in remedy.text or "node h2 cannot reach h1" in remedy.text
        assert "NAT" in cluster["m1"].hivewire("node ls")
        assert all(saying in text for _, text in findings(cluster["h1"]))
        assert "address=203.0.113.11" not in cluster["h1"].read_log()
        assert address_in_use(cluster["h1"], "h2") == OTHER_HOME
        assert broken_links(h1) == [("relayed", f"{OTHER_HOME}:7946")]
        router.forwarded[7946] = h1.address
        wait_for_remedy(cluster["h1"], "wireguard-broken")
        assert [state for state, _ in broken_links(h1)] == ["no-tunnel"]
        router.forwarded[7947] = h1.address
    assert_healthy(cluster)


@simulated
def test_nat_is_named_although_no_node_can_relay(world: World) -> None:
    m1 = in_cloud(world, "m1", 11)
    world.add_machine("h1", "192.168.1.11", Nat("mobile", HOME, is_symmetric=True))
    assert m1.interface.nat is not None
    m1.interface.nat.closed_udp_ports = {7946, 7947}
    cluster = form(world, public(m1))
    with remedied(cluster["m1"], "nat-blocked", "node h1 cannot reach m1 at any address"):
        assert all("Forward 7946/udp" in text for _, text in findings(cluster["m1"]))
        m1.interface.nat.closed_udp_ports.clear()
    assert_healthy(cluster)


@simulated
def test_worker_advertises_its_public_address_without_leaving(world: World) -> None:
    m1, c2 = in_cloud(world, "m1", 11), in_cloud(world, "c2", 12)
    world.add_machine("h1", "192.168.1.11", Nat("mobile", HOME, is_symmetric=True))
    cluster = form(world, c2=m1.address)
    with remedied(cluster["m1"], "nat-blocked", "c2") as remedy:
        tasks = cluster["m1"].tasks("web")
        remedy.run(cluster["c2"], "swarm join", PUBLIC=public(c2), MANAGER=m1.address)
    assert_healthy(cluster)
    assert cluster["m1"].tasks("web") == tasks


@simulated
def test_worker_of_an_unencrypted_cluster_cannot_move_behind_nat(world: World) -> None:
    m1, w1 = SimulatedCluster.form(world, managers=1, workers=1).nodes
    output = w1.hivewire(f"swarm join --advertise-addr {HOME} {m1.address}", status=1)
    assert "supports only encrypted networks" in output


@pytest.mark.promise("gossip-identity")
@simulated
def test_copied_and_replayed_packets_move_no_address(world: World) -> None:
    m1 = world.add_machine("m1")
    h1 = world.add_machine("h1", "192.168.1.11", Nat("home", HOME))
    cluster = form(world)
    copies: list[Packet] = []
    receive = m1.interface.udp_ports[GOSSIP_PORT]

    def overtake(packet: Packet) -> None:
        copies.append(packet._replace(source=(OTHER_HOME, 1024 + len(copies))))
        receive(copies[-1])

    m1.interface.udp_ports[GOSSIP_PORT] = overtake
    time.sleep(15)
    h1.kill_daemon()
    cluster["m1"].kill_daemon()
    cluster["m1"].start_daemon()  # it has forgotten which packets it has seen
    assert len(copies) > 10
    for packet in copies:
        time.sleep(0.2)
        m1.interface.receive(packet)
    assert OTHER_HOME not in cluster["m1"].read_log()
    assert tunnel_hosts(m1) == {HOME}
    cluster["h1"].start_daemon()
    assert_healthy(cluster)
