"""Node admission: indexes, addresses, concurrent joins and address parsing."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from cluster.ca.authority import authority_of
from cluster.dispatch.admission import JOINS_PER_ADDRESS, Admission
from cluster.dispatch.http_client import UnreachableError
from cluster.dispatch.join import BACKOFFS_S, join, with_port
from cluster.dispatch.join_checks import check_addresses, check_ingress, check_networks
from cluster.dispatch.messages import Registration
from cluster.dispatch.node_objects import INDEX_MAX, describe_change, new_node, storable_description
from cluster.dispatch.requests import JoinRequest, JoinResponse, encode_body
from cluster.formats.pki.certificates import PeerIdentity, new_request, read_identity_untrusted
from cluster.model import protocol_level
from cluster.model.cluster import FloatingAddress
from cluster.model.errors import (
    ConflictError,
    FailedPreconditionError,
    ForbiddenError,
    InvalidArgumentError,
    UnavailableError,
)
from cluster.model.ids import ClusterId, NetworkId, NodeId
from cluster.model.network import Network, NetworkSpec
from cluster.model.node import Feature, Node, NodeDescription, NodeSpec, Role
from cluster.model.syntax.host_port import host_port
from cluster.state.apply import apply
from cluster.state.changes import Change, DeleteNode, PutCluster, PutNode
from cluster.state.codec import encode_changes, encode_snapshot
from cluster.state.snapshot import Snapshot
from cluster.store.committer import Decision, Transact
from tests.fakes.committer import committing, transact_alone
from tests.unit.dispatch.control_plane import REGISTRATION, World, join_with
from tests.unit.dispatch.snapshots import node_with
from tests.unit.virtual_time import virtual

NOW = 1_800_000_000.0
JOIN = JoinRequest("token", b"", REGISTRATION)
ROOTLESS = NodeDescription("h", features=frozenset())
ADVERTISED = replace(REGISTRATION, address="192.0.2.1", data_address="198.51.100.1")


def snapshot_with(indexes: Sequence[int]) -> Snapshot:
    return Snapshot(nodes={n.id: n for n in map(node_with, indexes)})


@pytest.mark.parametrize(
    ("manager", "registration", "error"),
    [
        ("192.0.2.1", replace(REGISTRATION, address="2001:db8::2"), "cluster use IPv4"),
        ("2001:db8::1", replace(REGISTRATION, address="192.0.2.2"), "cluster use IPv6"),
        ("2001:db8::1", replace(REGISTRATION, address="", data_address="192.0.2.2"), "use IPv6"),
        ("2001:db8::1", replace(REGISTRATION, address="fe80::2"), "link-local"),
        ("2001:db8::1", Registration(NodeDescription("h", features=frozenset())), "rootless"),
    ],
)
def test_node_needs_usable_addresses_of_the_managers_family(
    manager: str, registration: Registration, error: str
) -> None:
    first = replace(node_with(1), spec=NodeSpec(Role.MANAGER), address=manager)
    snapshot = Snapshot(nodes={it.id: it for it in (first, node_with(2))})
    check_addresses(snapshot, Registration(NodeDescription("h")), manager)
    with pytest.raises(FailedPreconditionError, match=error):
        check_addresses(snapshot, registration, manager)


def admit(snapshot: Snapshot, request: JoinRequest = JOIN, role: Role = Role.WORKER) -> Node:
    return new_node(
        snapshot,
        request,
        node=NodeId("new"),
        role=role,
        seen_address="192.0.2.9",
        now=NOW,
    )


def test_new_node_gets_the_lowest_free_index() -> None:
    assert admit(Snapshot()).index == 1
    assert admit(snapshot_with([1, 2, 4])).index == 3
    with pytest.raises(FailedPreconditionError, match="the cluster is full: it has 4094 nodes"):
        admit(snapshot_with(range(1, INDEX_MAX + 1)))


def test_node_address_defaults_to_the_source_address() -> None:
    seen = admit(Snapshot())
    assert (seen.address, seen.data_address, seen.manager_address) == ("192.0.2.9",) * 2 + ("",)
    asked = Registration(NodeDescription("h"), "2001:db8::1", control_port=9)
    manager = admit(Snapshot(), replace(JOIN, registration=asked), Role.MANAGER)
    assert manager.address == manager.data_address == "2001:db8::1"
    assert manager.manager_address == "[2001:db8::1]:9"


def test_unchanged_registration_causes_no_change() -> None:
    node = admit(Snapshot())
    assert describe_change(node, REGISTRATION, "192.0.2.9") is None
    moved = describe_change(node, REGISTRATION, "192.0.2.10")
    assert moved is not None
    assert (moved.address, moved.data_address) == ("192.0.2.10", "192.0.2.10")
    promoted = replace(node, spec=NodeSpec(Role.MANAGER))
    change = describe_change(promoted, REGISTRATION, "192.0.2.9")
    assert change is not None
    assert change.manager_address == "192.0.2.9:2377"


def test_host_network_must_not_overlap_a_gateway_subnet() -> None:
    def join_with(*networks: str) -> None:
        spec = NodeSpec(role=Role.WORKER)
        member = Node(NodeId("member"), spec, NodeDescription("member"), index=1)
        joining = Node(NodeId("new"), spec, NodeDescription("new", networks=networks), index=2)
        check_networks("100.64.0.0/12", joining, [member])

    join_with("10.0.0.0/8", "172.17.0.0/16")
    join_with("100.101.7.2/32", "100.70.0.9/32")  # Tailscale's addresses, also inside the pool
    for taken in ("100.64.1.0/24", "100.64.2.7/32", "100.64.0.0/10"):
        with pytest.raises(
            FailedPreconditionError, match=f"host network {taken} overlaps.*--gateway-addr-pool"
        ):
            join_with("10.0.0.0/8", taken)


def test_member_without_an_index_has_no_gateway_subnet_to_overlap() -> None:
    member = Node(NodeId("member"), NodeSpec(role=Role.WORKER), NodeDescription("member"))
    description = NodeDescription("new", networks=("100.64.0.0/24",))
    check_networks("100.64.0.0/12", Node(NodeId("new"), member.spec, description, 2), [member])


def test_rootless_node_requires_an_encrypted_ingress_network() -> None:
    def with_ingress(options: dict[str, str]) -> Snapshot:
        network = Network(NetworkId("i"), NetworkSpec("ingress", options=options, ingress=True))
        return Snapshot(networks={network.id: network})

    clear, encrypted = with_ingress({}), with_ingress({"encrypted": ""})
    check_ingress(clear, {Feature.CLEAR_NETWORKS})
    check_ingress(encrypted, set())
    with pytest.raises(FailedPreconditionError, match="swarm init --encrypt"):
        check_ingress(clear, set())


class Rivalry:
    """An admission whose first attempts conflict with joins through another manager."""

    def __init__(self, state: Path, defeats: int) -> None:
        self.world = World(state, lambda: NOW)
        self.defeats = defeats
        self.commit_s = 0.0
        self.transact: Transact = partial(transact_alone, self.world.replica, self.propose)
        self.admission = Admission(
            replica=self.world.replica,
            transact=self._transact,
            read_barrier=AsyncMock(),
            has_vote=lambda _: False,
            clock=self.world.clock,
        )

    async def _transact[T](self, decide: Callable[[Snapshot], Decision[T]]) -> T:
        return await self.transact(decide)

    async def propose(self, changes: Sequence[Change]) -> int:
        await asyncio.sleep(self.commit_s)
        change = next((it for it in changes if isinstance(it, PutNode)), None)
        if self.defeats and change is not None:
            self.defeats -= 1
            rival = NodeId(f"rival-{self.defeats}")
            command = encode_changes([PutNode(replace(change.node, id=rival))])
            await self.world.consensus.propose(command)  # out of turn
        return await self.world.proposer.propose(changes)

    async def join(
        self, address: str = "192.0.2.9", registration: Registration = REGISTRATION
    ) -> Node:
        await self.world.propose(PutCluster(self.world.cluster))
        token = self.world.cluster.join_tokens.worker
        request = JoinRequest(token, new_request().csr, registration)
        response = await self.admission.join(request, address)
        return self.world.snapshot().nodes[response.node]


async def test_join_retries_after_an_index_conflict(tmp_path: Path) -> None:
    rivalry = Rivalry(tmp_path, defeats=4)
    node = await rivalry.join()
    nodes = rivalry.world.snapshot().nodes
    assert len(nodes) == 5
    assert [n.index for n in nodes.values()].count(node.index) == 1


@virtual
async def test_concurrent_joins_do_not_wait_for_each_others_commits(tmp_path: Path) -> None:
    rivalry = Rivalry(tmp_path, defeats=0)
    rivalry.commit_s = 1.0
    async with committing(rivalry.world.replica, rivalry.propose) as committer:
        rivalry.transact = committer.transact
        nodes = await asyncio.gather(*(rivalry.join() for _ in range(47)))
    assert sorted(node.index for node in nodes) == list(range(1, 48))
    assert asyncio.get_running_loop().time() == rivalry.commit_s


@pytest.mark.parametrize(
    ("error", "duration_s", "expected"),
    [(UnavailableError, 10, 5), (UnavailableError, 0, 1), (UnreachableError, 10, 1)],
)
@virtual
async def test_join_is_retried_only_if_the_manager_is_slow(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    error: type[UnavailableError],
    duration_s: float,
    expected: int,
) -> None:
    attempts: list[object] = []

    async def fail(*arguments: object) -> None:
        attempts.append(arguments)
        await asyncio.sleep(duration_s)
        raise error("failed")

    monkeypatch.setattr("cluster.dispatch.join._join_at", fail)
    world = World(tmp_path, lambda: NOW)
    with pytest.raises(UnavailableError, match=r"^failed$") as raised:
        await join_with(world, ["192.0.2.1"], world.cluster.join_tokens.worker)
    assert len(attempts) == expected
    assert raised.type is error
    paused_s = asyncio.get_running_loop().time() - expected * duration_s
    assert sum(BACKOFFS_S[:expected]) / 2 <= paused_s <= sum(BACKOFFS_S[:expected])


async def test_join_fails_after_too_many_conflicts(tmp_path: Path) -> None:
    with pytest.raises(UnavailableError, match="too many simultaneous changes"):
        await Rivalry(tmp_path, defeats=100).join()


@pytest.mark.promise("daemon-shares")
async def test_joins_are_rate_limited_per_address(tmp_path: Path) -> None:
    rivalry = Rivalry(tmp_path, defeats=0)
    for _ in range(JOINS_PER_ADDRESS):
        await rivalry.join()
    with pytest.raises(UnavailableError, match=r"too many nodes have joined from 192\.0\.2\.9"):
        await rivalry.join()
    assert (await rivalry.join("192.0.2.10")).address == "192.0.2.10"


async def test_joins_from_one_ipv6_prefix_share_a_rate_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.dispatch.admission.JOINS_PER_ADDRESS", 1)
    monkeypatch.setattr("cluster.dispatch.admission.check_addresses", Mock())
    rivalry = Rivalry(tmp_path, defeats=0)
    await rivalry.join("2001:db8::1")
    with pytest.raises(UnavailableError, match="too many nodes have joined"):
        await rivalry.join("2001:db8::2")
    await rivalry.join("2001:db8:0:1::1")


async def test_renewal_requires_membership(tmp_path: Path) -> None:
    rivalry = Rivalry(tmp_path, defeats=0)
    node = await rivalry.join()
    identity = PeerIdentity(node.id, Role.WORKER, ClusterId("c"), 0, 0)
    renewed = await rivalry.admission.renew(identity, new_request().csr)
    assert read_identity_untrusted(renewed).node == node.id
    with pytest.raises(ForbiddenError, match="is not a member"):
        await rivalry.admission.renew(replace(identity, node=NodeId("x")), new_request().csr)


async def test_manager_without_state_is_unavailable(tmp_path: Path) -> None:
    world = World(tmp_path, lambda: NOW)
    admission = Admission(
        replica=world.replica,
        transact=AsyncMock(),
        read_barrier=AsyncMock(),
        has_vote=lambda _: False,
        clock=world.clock,
    )
    with pytest.raises(UnavailableError, match="has not caught up"):
        await admission.join(JOIN, "")
    with pytest.raises(UnavailableError, match="has not caught up"):
        admission.member(PeerIdentity(NodeId("n1"), Role.WORKER, ClusterId("c"), 0, 0))


async def test_repeated_join_cannot_change_the_role(tmp_path: Path) -> None:
    rivalry = Rivalry(tmp_path, defeats=0)
    await rivalry.world.propose(PutCluster(rivalry.world.cluster))
    tokens, csr = rivalry.world.cluster.join_tokens, new_request().csr
    await rivalry.admission.join(JoinRequest(tokens.worker, csr, REGISTRATION), "192.0.2.9")
    with pytest.raises(ConflictError, match="as a worker"):
        await rivalry.admission.join(JoinRequest(tokens.manager, csr, REGISTRATION), "192.0.2.9")


async def test_join_is_rejected_with_the_key_of_a_removed_node(tmp_path: Path) -> None:
    rivalry = Rivalry(tmp_path, defeats=0)
    await rivalry.world.propose(PutCluster(rivalry.world.cluster))
    token, csr = rivalry.world.cluster.join_tokens.worker, new_request().csr
    request = JoinRequest(token, csr, REGISTRATION)
    joined = await rivalry.admission.join(request, "192.0.2.9")
    await rivalry.world.propose(DeleteNode(joined.node, timestamp=NOW))

    words = (
        f"node {joined.node} was removed .*`sudo hivewire swarm leave --force` .* then join again"
    )
    with pytest.raises(ForbiddenError, match=words):
        await rivalry.admission.join(request, "192.0.2.9")
    with pytest.raises(ForbiddenError, match=words):
        await rivalry.admission.renew(read_identity_untrusted(joined.certificate), csr)
    other = await rivalry.admission.join(replace(request, csr=new_request().csr), "192.0.2.9")
    assert other.node != joined.node


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("192.0.2.1", "192.0.2.1:2377"),
        (" manager.example:99 ", "manager.example:99"),
        ("2001:db8::1", "[2001:db8::1]:2377"),
        ("[2001:db8::1]", "[2001:db8::1]:2377"),
        ("[2001:db8::1]:99", "[2001:db8::1]:99"),
    ],
)
def test_default_port_is_added_to_an_address(typed: str, meant: str) -> None:
    assert with_port(typed) == meant


@pytest.mark.parametrize(
    "typed", ["", ":2377", "h:0", "h:99999", "h:abc", "h:", "h:²", "h:-1", "[::1]:x"]
)
def test_invalid_manager_address_is_rejected(typed: str) -> None:
    with pytest.raises(InvalidArgumentError, match="invalid manager address"):
        with_port(typed)


def test_host_port_brackets_ipv6_addresses() -> None:
    assert host_port("192.0.2.1", 5) == "192.0.2.1:5"
    assert host_port("::1", 5) == "[::1]:5"


async def test_join_is_rejected_below_the_protocol_level(tmp_path: Path) -> None:
    rivalry = Rivalry(tmp_path, defeats=0)
    await rivalry.join()
    older = replace(REGISTRATION.description, protocol_level=protocol_level.PREVIOUS_LEVEL)
    with pytest.raises(FailedPreconditionError, match="upgrade the node"):
        await rivalry.join(registration=replace(REGISTRATION, description=older))


async def test_join_is_rejected_from_a_host_that_uses_the_gateway_pool(tmp_path: Path) -> None:
    rivalry = Rivalry(tmp_path, defeats=0)
    cluster = rivalry.world.cluster
    await rivalry.world.propose(PutCluster(cluster))
    registration = Registration(NodeDescription("h", networks=(cluster.gateway_pool,)))
    request = JoinRequest(cluster.join_tokens.worker, new_request().csr, registration)
    with pytest.raises(FailedPreconditionError, match="gateway address pool"):
        await rivalry.admission.join(request, "192.0.2.9")


@pytest.mark.parametrize(
    "changed",
    [
        replace(ADVERTISED, description=NodeDescription("renamed")),
        replace(ADVERTISED, address="192.0.2.2"),
        replace(ADVERTISED, data_address="192.0.2.2"),
        replace(ADVERTISED, gossip_port=17946),
    ],
)
def test_each_part_of_a_registration_is_stored(changed: Registration) -> None:
    node = admit(Snapshot(), replace(JOIN, registration=ADVERTISED))
    change = describe_change(node, changed, "192.0.2.9")
    assert change is not None
    stored = apply(Snapshot(nodes={node.id: node}), [change], 1).nodes[node.id]
    assert (stored.description, stored.gossip_port) == (changed.description, changed.gossip_port)
    assert (stored.address, stored.data_address) == (changed.address, changed.data_address)


def test_rootless_node_joins_although_other_networks_are_not_encrypted() -> None:
    network = Network(NetworkId("w"), NetworkSpec("web"))
    check_ingress(Snapshot(networks={network.id: network}), set())


def response_of(world: World, csr: bytes) -> JoinResponse:
    node, authority = NodeId("n" * 25), authority_of(world.cluster)
    certificate = authority.issue_untrusted(csr, node=node, role=Role.WORKER, now=NOW)
    ca = world.cluster.ca_certificate
    return JoinResponse(node, Role.WORKER, world.cluster.id, certificate, ca, "192.0.2.9", (), 4789)


@pytest.mark.parametrize("wrong", ["CA", "key", "node", "role", "cluster", "certificate"])
async def test_joining_node_rejects_a_certificate_that_is_not_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, wrong: str
) -> None:
    world, request = World(tmp_path, lambda: NOW), new_request()
    right = response_of(world, request.csr)
    response = {
        "CA": response_of(World(tmp_path, lambda: NOW), request.csr),
        "key": response_of(world, new_request().csr),
        "node": replace(right, node=NodeId("o" * 25)),
        "role": replace(right, role=Role.MANAGER),
        "cluster": replace(right, cluster=ClusterId("o" * 25)),
        "certificate": replace(right, certificate=b"junk"),
    }[wrong]
    replies = [right.ca, encode_body(response)]
    monkeypatch.setattr("cluster.dispatch.join.call", AsyncMock(side_effect=replies))
    token = world.cluster.join_tokens.worker
    with pytest.raises(InvalidArgumentError, match=r"certificate issued by .*192\.0\.2\.1"):
        await join(["192.0.2.1"], token, request, REGISTRATION, clock=world.clock)


@pytest.mark.parametrize("has_ca", [False, True])
async def test_join_continues_after_a_server_that_is_no_manager(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_ca: bool
) -> None:
    world, request = World(tmp_path, lambda: NOW), new_request()
    right = response_of(world, request.csr)
    replies = [*[right.ca] * has_ca, b"<html>", right.ca, encode_body(right)]
    monkeypatch.setattr("cluster.dispatch.join.call", AsyncMock(side_effect=replies))
    token = world.cluster.join_tokens.worker
    joined = await join(["web", "manager"], token, request, REGISTRATION, clock=world.clock)
    assert joined.response == right


async def test_join_needs_an_address(tmp_path: Path) -> None:
    world = World(tmp_path, lambda: NOW)
    with pytest.raises(UnavailableError, match="no manager address was given"):
        await join_with(world, [], world.cluster.join_tokens.worker)


@pytest.mark.parametrize(
    ("registration", "seen_address", "error"),
    [
        (REGISTRATION, "192.0.2.100", "floating address"),
        (replace(REGISTRATION, address="192.0.2.100"), "192.0.2.9", "floating address"),
        (REGISTRATION, "2001:db8::9", "cluster use IPv4"),
        (Registration(ROOTLESS), "192.0.2.9", "only encrypted networks"),
    ],
)
async def test_incompatible_node_does_not_join(
    tmp_path: Path, registration: Registration, seen_address: str, error: str
) -> None:
    rivalry = Rivalry(tmp_path, defeats=0)
    cluster = replace(rivalry.world.cluster, floating_addresses=(FloatingAddress("192.0.2.100"),))
    ingress = Network(NetworkId("i"), NetworkSpec("ingress", ingress=True))
    rivalry.world.replica.restore(
        encode_snapshot(Snapshot(cluster=cluster, networks={ingress.id: ingress}))
    )
    request = JoinRequest(cluster.join_tokens.worker, new_request().csr, registration)
    with pytest.raises(FailedPreconditionError, match=error):
        await rivalry.admission.join(request, seen_address)


def test_ipv4_node_may_be_rootless_and_link_local() -> None:
    check_addresses(snapshot_with([1]), Registration(ROOTLESS), "169.254.0.2")


@pytest.mark.parametrize(
    ("seen_address", "is_verified", "stored"),
    [("203.0.113.1", True, ""), ("203.0.113.2", False, "203.0.113.2")],
)
def test_node_behind_nat_is_believed_only_at_the_address_that_it_advertises(
    seen_address: str, is_verified: bool, stored: str
) -> None:
    sent = Registration(ROOTLESS, "203.0.113.1", gossip_port=17946)
    description = storable_description(sent, seen_address, protocol_level.LEVEL)
    assert (description.has_verified_gossip_port, description.seen_address) == (is_verified, stored)
