"""Looks up routes by hostname and selects a replica for each connection and request (pure).

Invariants: healthy replicas receive new connections in strict rotation, or by the client's address
on a sticky route. A replica that failed receives none for `EJECTED_S`, unless all have failed.
Updating a route keeps its counters and its position in the rotation.

The later requests of a connection take a *turn* in the same rotation, which may move it to another
replica. A move costs a connection, so a route grants at most `TURNS_PER_S`. Below that rate, every
request is balanced. Above it, a sample is, and so the busiest connections move most often.
"""

from collections import Counter
from collections.abc import Hashable, Iterator
from copy import copy
from ipaddress import ip_address
from math import inf

from dataplane.access import IpNetwork
from dataplane.affinity import bucket_of, score
from dataplane.http_traffic import TrafficCounter
from dataplane.proxy.messages import Failure, RouteStats
from dataplane.proxy.routes import ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute

EJECTED_S = 5.0
TRIES_MAX = 5
"""Maximum number of replicas to try for one client connection."""
TURNS_PER_S = 10
TURNS_BURST = 100


class Target:
    """A route with its runtime state: round-robin position, ejected replicas and counters."""

    __slots__ = (
        "_cursor",
        "_ejected",
        "backends",
        "connections",
        "draining",
        "failures",
        "is_draining",
        "requests",
        "route",
        "suspects",
        "traffic",
        "turn_at",
    )

    def __init__(self, route: ProxyRoute, rotation: int = 0) -> None:
        """Initialize the state. `rotation` is the offset at which the round robin starts."""
        self.route = route
        self.backends = frozenset(route.backends)
        self.draining: Target | None = None
        """The target of `ProxyRoute.draining`."""
        self.is_draining = False
        """Whether this is such a target."""
        self.turn_at = _first_turn_at(route)
        """Monotonic time from which the next request gets a turn."""
        self._cursor = rotation
        """It never wraps, or a time with one replica would put all processes in step."""
        self._ejected: dict[ProxyBackend, float] = {}
        """Monotonic time at which each failed replica's ejection ends."""
        self.connections = 0
        self.requests = 0
        self.failures: Counter[Failure] = Counter()
        self.traffic = TrafficCounter()
        self.suspects = set[Hashable]()
        """See `TrafficCounter.record_replica`. It outlasts a reset of the counters."""

    def updated(self, route: ProxyRoute) -> Target:
        """Apply a changed route, and return the `Target` that new connections must use.

        Counters are kept. Normally this object is updated in place and returned. If the route's
        protocol mode changes, or TLS termination is turned on or off, a copy is updated instead,
        and open connections keep the old route. This prevents requests that the proxy has decrypted
        from being sent to a backend that expects TLS.
        """
        old = self.route
        if route is old:
            return self
        is_compatible = old.mode is route.mode and bool(old.credential) == bool(route.credential)
        target = self if is_compatible else copy(self)
        target.route = route
        target.backends = frozenset(route.backends)
        if len(old.backends) <= 1 or len(route.backends) <= 1:
            target.turn_at = _first_turn_at(route)
        previous = self.draining or self
        target.draining = None
        if route.draining is not None:
            target.draining = previous.updated(route.draining)
            target.draining.is_draining = True
        return target

    def takes_request(self, current: ProxyBackend, known: ProxyRoute, now: float, key: str) -> bool:
        """Return whether another replica takes a connection's next request. See `candidates`.

        Without a turn, only a replica that was added after `known` takes it. Each one so gets its
        share of the open connections, and the others stay where they are.

        Args:
            current: The connection's replica.
            known: The route at the connection's previous request.
            now: Current time in monotonic seconds.
            key: The client's IP address. Only a sticky route needs it.
        """
        has_turn = self.turn_at <= now
        if has_turn:
            self.turn_at = max(self.turn_at, now - TURNS_BURST / TURNS_PER_S) + 1 / TURNS_PER_S
        cursor = self._cursor
        chosen = next(iter(self.candidates(now, key)), None)
        if chosen == current or (not has_turn and chosen in known.backends):
            return False
        self._cursor = cursor  # the new connection selects the same one
        return True

    def candidates(self, now: float, client: str = "") -> tuple[ProxyBackend, ...]:
        """Advance the rotation and return the replicas to try for a new connection, in order.

        Args:
            now: Current time in monotonic seconds.
            client: The client's IP address. Only a sticky route needs it.
        """
        usable = self.route.backends
        if self._ejected:
            self._ejected = {
                replica: until for replica, until in self._ejected.items() if until > now
            }
            usable = tuple(replica for replica in usable if replica not in self._ejected) or usable
        if not usable:
            return ()
        if self.route.balancing.is_sticky:
            bucket = bucket_of(ip_address(client))
            return tuple(sorted(usable, key=lambda it: score(bucket, it.address))[:TRIES_MAX])
        self._cursor += 1
        first = self._cursor % len(usable)
        return (usable[first:] + usable[:first])[:TRIES_MAX]

    def eject(self, backend: ProxyBackend, now: float) -> None:
        """Exclude a failed replica for `EJECTED_S`, starting at `now` (monotonic seconds)."""
        self._ejected[backend] = now + EJECTED_S


class RouteTable:
    """The routes of one TCP port, indexed by hostname."""

    __slots__ = (
        "_rotation",
        "_targets",
        "applied",
        "balancers",
        "has_range",
        "has_redirects",
        "key_authorizations",
        "plain",
        "port",
        "unrouted",
    )

    def __init__(self, rotation: int = 0) -> None:
        """Initialize a table without routes. Each new `Target` gets `rotation`."""
        self._rotation = rotation
        self.port = 0
        """The `ProxyPort.port` that the routes belong to."""
        self.applied: ProxyPort | None = None
        """The argument of the latest `apply`."""
        self._targets: dict[str, Target] = {}
        self.unrouted = Target(ProxyRoute("", (), ProtocolMode.BYTES))
        """Placeholder target for clients that have no route yet."""
        self.has_range = False
        """Whether clients may have connected to a later port than `port`. It is never reset."""
        self.has_redirects = False
        """Whether the port responds to plain HTTP requests."""
        self.plain: Target | None = None
        """The target for all clients, if the port has a PLAIN route."""
        self.balancers: tuple[IpNetwork, ...] = ()
        self.key_authorizations: dict[str, str] = {}
        """ACME HTTP-01 responses by token; see `ProxyPort`."""

    def apply(self, port: ProxyPort) -> None:
        """Replace the routes with those of `port`. Routes that remain keep their counters."""
        self.applied = port
        self.port = port.port
        self.has_range |= port.count > 1
        routes = port.routes
        self.balancers = port.balancers
        self.key_authorizations = {
            proof.partition(".")[0]: proof for proof in port.key_authorizations
        }
        known = self._targets
        self._targets = {}
        for route in routes:
            target = known.get(route.name)
            self._targets[route.name] = (
                Target(route, self._rotation) if target is None else target.updated(route)
            )
        self.has_redirects = any(route.mode is ProtocolMode.REDIRECT for route in routes)
        targets = self._targets.values()
        self.plain = next((it for it in targets if it.route.mode is ProtocolMode.PLAIN), None)

    def is_balancer(self, client: str) -> bool:
        """Return whether an IP address is a trusted load balancer that sends PROXY headers."""
        return bool(self.balancers) and any(
            ip_address(client) in network for network in self.balancers
        )

    def find(self, name: str) -> Target | None:
        """Return a hostname's target: its exact route, else its wildcard, else the default."""
        targets = self._targets
        return targets.get(name) or targets.get("*." + name.partition(".")[2]) or targets.get("")

    def find_decrypted(self, name: str) -> Target | None:
        """Return the target for the requests on a decrypted connection, if a hostname has one."""
        target = self.find(name)
        if target is None or target.route.mode.has_requests:
            return target
        return target.draining

    def admits_host(self, server_name: str, host: str) -> bool:
        """Return whether a request's HTTP `host` may be used on a connection with this TLS name.

        The two must be equal. A client without SNI may use any host of the default route.
        """
        return host == server_name if server_name else self.find(host) is self.find("")

    def stats(self, port: int) -> Iterator[RouteStats]:
        """Yield the counters of each route. Clients without a route count under the empty name."""
        unrouted = self.unrouted.failures
        if unrouted and "" not in self._targets:
            yield RouteStats(port, "", failures=_plain(unrouted))
        for name, target in self._targets.items():
            failures = _plain(target.failures if name else target.failures + unrouted)
            traffic = target.traffic.read() if target.traffic.statuses else None
            yield RouteStats(port, name, target.connections, target.requests, failures, traffic)

    def reset_stats(self) -> None:
        """Set all counters to zero."""
        for target in (self.unrouted, *self._targets.values()):
            target.connections = target.requests = 0
            target.failures.clear()
            target.traffic = TrafficCounter()

    def add_stats(self, stats: RouteStats) -> None:
        """Add another process's counts to a route, if it exists."""
        target = self._targets.get(stats.name, None if stats.name else self.unrouted)
        if target is not None:
            target.connections += stats.connections
            target.requests += stats.requests
            target.failures.update({Failure(it): count for it, count in stats.failures.items()})
            if stats.traffic is not None:
                target.traffic.add(stats.traffic)


def _first_turn_at(route: ProxyRoute) -> float:
    return -inf if len(route.backends) > 1 else inf


def _plain(failures: Counter[Failure]) -> dict[str, int]:
    return {str(failure): number for failure, number in failures.items()}
