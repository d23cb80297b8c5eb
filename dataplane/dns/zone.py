"""The names that one sandbox can resolve: those of its own networks (pure).

`Zone` is asked once per query. What it does not know goes upstream; that a name does not exist is
only said where nobody upstream could be asked. `names` makes all of this from a plan; this module
does not know plans, for the process that answers does not need them.

Names of a network are those of the plan (`web`, `tasks.web`, `web.1.<task id>`, aliases). A name
is first looked for as it is in each network, in the order of the sandbox's interfaces, then as
`name.network` at every dot, as Swarm does (moby daemon/libnetwork/sandbox.go, ResolveName).

Differences from Swarm, on purpose:
    - A standalone container answers to a name only if no service in any of the networks does.
    - Swarm gives every answer 600 s. We do so for virtual IPs, which stay. Addresses of tasks
      (`tasks.X`, dnsrr) get `TASK_TTL_S`: clients that cache would go on asking dead tasks.
    - Swarm knows no name of a virtual IP and asks the machine's resolvers, which cannot know it
      either. We call it `service.network`.
    - A service's names exist without tasks. If one has no address, the answer is empty. Negative
      answers carry no SOA record, so resolvers do not cache them (RFC 2308, section 5).
    - A task that does not serve yet finds itself and its starting peers under their shared names.
    - Reverse lookups within the sandbox's own subnets are never forwarded.
    - A sandbox that is on internal networks only asks nobody upstream: DNS would be its way out.

As in Swarm, an unknown name of one label goes upstream too: the machine's resolvers may know it
(a search domain of theirs, a host on the same LAN). That costs little where they cannot be reached:
see `forwarder`.

Invariant: a sandbox gets no answer about a network that it is not in.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network
from random import Random

from dataplane.addressing import Address
from dataplane.dns.codec import CLASS_IN, AnswerRecords, Query, Rcode, Type, reverse_address

VIP_TTL_S = 600
"""Swarm's."""
TASK_TTL_S = 5
"""As long as a restart delay: a name may answer with a dead task for about one replacement."""


@dataclass(frozen=True, slots=True)
class Forward:
    """Ask the upstream resolvers."""


@dataclass(frozen=True, slots=True)
class Reply:
    """Answer by ourselves."""

    rcode: Rcode
    answer: AnswerRecords = AnswerRecords()


@dataclass(frozen=True, slots=True)
class NetworkNames:
    """The names of one network, indexed; shared by all zones that it is part of."""

    network: str
    """Lower case."""
    addresses: Mapping[str, tuple[Address, ...]]
    pointers: Mapping[Address, str]
    vips: frozenset[Address]
    standalone: frozenset[str] = frozenset()
    """The keys of `addresses` that name standalone containers."""
    starting: Mapping[str, tuple[Address, ...]] = field(
        default_factory=dict[str, tuple[Address, ...]]
    )
    """Addresses that are added to an answer if the client has one of them."""
    subnet: IPv4Network | IPv6Network | None = None


@dataclass(frozen=True, slots=True)
class View:
    """What one sandbox sees of the names (BIND's word)."""

    networks: tuple[str, ...]
    """Ids, in the order of the sandbox's interfaces."""
    has_upstream: bool
    """Whether others may be asked about what is unknown here."""
    upstreams: tuple[tuple[str, int], ...] = ()
    """Whom to ask, by address and port; empty: the machine's resolvers."""
    addresses: frozenset[Address] = frozenset()
    """The sandbox's own addresses."""


@dataclass(frozen=True, slots=True)
class Names:
    """Everything that the sandboxes of a node can ask about."""

    networks: Mapping[str, NetworkNames]
    """By the network's id."""
    views: Mapping[str, View]
    """By the sandbox's id."""

    def zone(self, sandbox_id: str) -> Zone:
        """Return what a sandbox can ask about; nothing at all where it has no view."""
        view = self.views.get(sandbox_id)
        if view is None:
            return Zone(has_upstream=False)
        networks = tuple(self.networks[id_] for id_ in view.networks)
        return Zone(networks, view.has_upstream, view.addresses)


@dataclass(frozen=True, slots=True)
class Zone:
    """Everything one sandbox can ask about."""

    networks: tuple[NetworkNames, ...] = ()
    """In the order of the sandbox's interfaces."""
    has_upstream: bool = True
    """Whether others may be asked about what is unknown here."""
    own_addresses: frozenset[Address] = frozenset()

    def answer(self, query: Query, rng: Random) -> Reply | Forward:
        """Return what to do about `query`; addresses come in random order."""
        refusal = _refusal(query)
        if refusal is not None:
            return Reply(refusal)
        if query.type == Type.PTR and (address := reverse_address(query.name)) is not None:
            return self._answer_pointer(query, address)
        found = self._find(query.name)
        if found is None:
            return self._unknown(query)
        names, addresses = found
        if query.type != Type.A or not addresses:
            # The name exists, without records of this type: nobody upstream may say NXDOMAIN.
            return Reply(Rcode.NOERROR)
        ttl_s = VIP_TTL_S if names.vips.issuperset(addresses) else TASK_TTL_S
        shuffled = tuple(rng.sample(addresses, len(addresses)))
        return Reply(Rcode.NOERROR, AnswerRecords(shuffled, ttl_s))

    def _find(self, name: str) -> tuple[NetworkNames, tuple[Address, ...]] | None:
        container = reserved = None
        for names, key in self._matches(name):
            addresses, starting = names.addresses[key], names.starting.get(key, ())
            if not self.own_addresses.isdisjoint(starting):
                addresses += starting
            if key in names.standalone:
                container = container or (names, addresses)
            elif addresses:
                return names, addresses
            else:
                reserved = (names, addresses)
        return reserved or container

    def _matches(self, name: str) -> Iterator[tuple[NetworkNames, str]]:
        for names in self.networks:
            if name in names.addresses:
                yield names, name
        for head, tail in _splits(name):
            for names in self.networks:
                if tail == names.network and head in names.addresses:
                    yield names, head

    def _answer_pointer(self, query: Query, address: Address) -> Reply | Forward:
        for names in self.networks:
            if address in names.pointers:
                ttl_s = VIP_TTL_S if address in names.vips else TASK_TTL_S
                return Reply(Rcode.NOERROR, AnswerRecords((names.pointers[address],), ttl_s))
            if names.subnet is not None and address in names.subnet:
                return Reply(Rcode.NXDOMAIN)
        return self._unknown(query)

    def _unknown(self, query: Query) -> Reply | Forward:
        return Forward() if self.has_upstream else reply_without_upstream(query)


def reply_without_upstream(query: Query) -> Reply:
    """Return the answer about a name that is not ours where nobody else can be asked."""
    # A single label can only be one of ours, so it does not exist; of others we know nothing.
    return Reply(Rcode.SERVFAIL if "." in query.name else Rcode.NXDOMAIN)


def _refusal(query: Query) -> Rcode | None:
    """Return why a query is not even looked at; None: it is."""
    if not query.is_standard:
        return Rcode.NOTIMP
    if query.edns_version:
        return Rcode.BADVERS
    if query.class_ != CLASS_IN:
        return Rcode.REFUSED
    return None


def _splits(name: str) -> Iterator[tuple[str, str]]:
    """Yield what stands before and after each dot, from the left."""
    at = name.find(".")
    while at >= 0:
        yield name[:at], name[at + 1 :]
        at = name.find(".", at + 1)
