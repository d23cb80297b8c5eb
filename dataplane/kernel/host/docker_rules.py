"""Exempts the node's traffic from the drop policy that a Docker Engine gives the FORWARD chain.

The exception is a chain of its own, to which the last rule of FORWARD jumps. It thus overrides only
the policy, and no rule of Docker or of the operator. It accepts nothing from or to Docker's
bridges. Like the node's other rules, it outlasts the daemon.

Source: Docker's "Packet filtering and firewalls"; iptables-extensions(8);
`docs/design/data-plane.md`.
"""

import contextlib
import logging
import re
import shlex
import shutil
import socket
import threading
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from pathlib import Path

from dataplane.kernel.host import iptables, uplink
from dataplane.kernel.names import INGRESS_DEVICE, INSIDE_GROUP, IPTABLES_CHAIN, PORT_PREFIX
from dataplane.kernel.netlink import nft_dumps
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel

logger = logging.getLogger(__name__)

_DEFAULT_BRIDGE = Path("/proc/sys/net/ipv4/conf/docker0")
_JUMP = f"FORWARD -j {IPTABLES_CHAIN}"
_ISOLATION_CHAIN = "DOCKER-ISOLATION-STAGE-2"
"""Drops the packets to each of Docker's bridges, from the moment that Docker creates it.

Docker leaves those to the policy before version 28, and drops them itself since.
"""
_BRIDGE = re.compile(
    rf"^-A (?:DOCKER-(?:ISOLATION|BRIDGE|INTERNAL)|{IPTABLES_CHAIN}).* -o (\S+)", re.MULTILINE
)
_ACCEPTED = (
    f"! -i {INGRESS_DEVICE} -m devgroup --src-group {INSIDE_GROUP:#x}",
    f"-i {INGRESS_DEVICE} -m devgroup --dst-group {INSIDE_GROUP:#x}",
    f"-i {INGRESS_DEVICE} -m conntrack --ctstate RELATED,ESTABLISHED",
    f"-m devgroup --dst-group {INSIDE_GROUP:#x} -m conntrack --ctstate RELATED,ESTABLISHED,DNAT",
)
"""Spelled as `iptables -S` prints them. From outside, only published ports and replies pass."""
_SKIP_PORTS = (
    f"DOCKER -m devgroup --src-group {INSIDE_GROUP:#x} -m conntrack ! --ctstate DNAT -j RETURN"
)
"""Leaves a task's packets for a container's own address to the policy.

Before version 28, Docker accepts them for each published port, even one on 127.0.0.1.
"""


def changes(listing: str, interfaces: AbstractSet[str], *, is_forwarding: bool) -> list[str]:
    """Return the iptables-restore commands that add, correct or remove the exception (pure).

    Args:
        listing: Output of `iptables -S`.
        interfaces: Names of the host's network interfaces.
        is_forwarding: Whether the node forwards packets of this table's IP version.
    """
    lines = listing.splitlines()
    forward = [it for it in lines if it.startswith("-A FORWARD ")]
    clear = [f":{IPTABLES_CHAIN} - [0:0]", *[f"-D {_JUMP}"] * forward.count(f"-A {_JUMP}")]
    clear += [f"-D {_SKIP_PORTS}"] * lines.count(f"-A {_SKIP_PORTS}")
    has_docker = any(" -j DOCKER" in it for it in forward)
    exists = f"-N {IPTABLES_CHAIN}" in lines
    # `ufw reload` lifts the policy for a moment. Without the policy, the exception changes nothing.
    if not (is_forwarding and has_docker and (exists or "-P FORWARD DROP" in lines)):
        return [*clear, f"-X {IPTABLES_CHAIN}"] if exists else []

    # A restarting Docker empties its chains, so this one remembers each bridge while it exists.
    bridges = sorted(interfaces & set(_BRIDGE.findall(listing)))
    rules = [f"{side} {bridge} -j RETURN" for bridge in bridges for side in ("-i", "-o")]
    if f"-N {_ISOLATION_CHAIN}" in lines:
        rules.append(f"-j {_ISOLATION_CHAIN}")
    rules += [f"{match} -j ACCEPT" for match in _ACCEPTED]
    desired = [f"-A {_JUMP}", *(f"-A {IPTABLES_CHAIN} {rule}" for rule in rules)]
    found = [it for it in lines if it.startswith((f"-A {_JUMP}", f"-A {IPTABLES_CHAIN} "))]
    is_intact = found == desired and forward[-1] == desired[0]
    # Since version 28, FORWARD has no such jump, and the rule would skip Docker's own drops.
    if any(re.fullmatch(r"-A FORWARD -o \S+ -j DOCKER", it) for it in forward):
        first = next((it for it in lines if it.startswith("-A DOCKER ")), "")
        is_intact &= first == f"-A {_SKIP_PORTS}"
        desired.append(f"-I {_SKIP_PORTS}")
    return [] if is_intact else [*clear, *desired]


class DockerRules:
    """Maintains the exception in the calling thread's network namespace. It is thread-safe.

    Failures are only logged. `firewalls.find_conflicts` reports a missing exception.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._versions: AbstractSet[int] | None = None
        self._failing: set[str] = set()
        """The programs whose failure has been logged."""

    def set_versions(self, versions: AbstractSet[int] | None) -> None:
        """Keep the exception for exactly these IP versions. None leaves the rules as they are."""
        if versions != self._versions:
            self._versions = versions
            self.repair()

    def repair(self) -> bool:
        """Update the exception in each table that Docker uses, and return whether that worked."""
        with self._lock:
            if (versions := self._versions) is None:
                return True
            for version, program in (*iptables.NFT.items(), *iptables.LEGACY.items()):
                try:
                    _update(program, version, is_forwarding=version in versions)
                    self._failing.discard(program)
                except OSError as error:
                    if program not in self._failing:
                        logger.warning("failed to update iptables, will retry: error=%s", error)
                    self._failing.add(program)
            return not self._failing


def find_conflicts(version: int) -> Iterator[str]:
    """Yield a message with a remedy for each setup of Docker that the exception cannot cover."""
    legacy = iptables.LEGACY[version]
    is_unreadable = iptables.has_legacy_table(version) and not shutil.which(legacy)
    if is_unreadable and _DEFAULT_BRIDGE.exists():
        yield (
            "Docker drops forwarded packets by default, and the daemon needs the program "
            f"{legacy} to add its exception. As root: apt install iptables"
        )
    for program in (iptables.NFT[version], legacy):
        with contextlib.suppress(OSError):
            if bridge := uplink.default_bridge():
                yield from _uplink_conflicts(_list_rules(program, version), program, bridge)


def _uplink_conflicts(listing: str, program: str, bridge: str) -> Iterator[str]:
    """Yield a message if Docker closes the bridge of the default route to tasks (pure)."""
    lines = listing.splitlines()
    is_left_to_policy = f"-A {IPTABLES_CHAIN} -o {bridge} -j RETURN" in lines
    is_dropped = f"-A DOCKER ! -i {bridge} -o {bridge} -j DROP" in lines
    from_inside = f"-m devgroup --src-group {INSIDE_GROUP:#x}"
    conditions = "|".join(map(re.escape, (f"-i {PORT_PREFIX}+", f"-o {bridge}", from_inside)))
    is_accepted = re.search(rf"(?m)^-A \S+( ({conditions}))+ -j ACCEPT$", listing)
    if is_accepted or not (is_left_to_policy or is_dropped):
        return
    # The rule must follow the operator's drops, but precede Docker's.
    chain = "DOCKER-USER" if is_dropped else "FORWARD"
    remedy = f"{program} -w -A {chain} -o {shlex.quote(bridge)} {from_inside} -j ACCEPT"
    if is_dropped and "-A DOCKER-USER -j RETURN" in lines:
        remedy = f"{program} -w -D DOCKER-USER -j RETURN && {remedy}"
    yield (
        f"Docker drops forwarded packets to its bridge {bridge}, which has the host's default "
        "route, so outbound connections from tasks fail. This command also lets tasks reach the "
        f"containers on that bridge. Make the same change in your saved rules. As root: {remedy}"
    )


def _list_rules(program: str, version: int) -> str:
    is_legacy = program == iptables.LEGACY[version]
    return iptables.legacy_rules(version) if is_legacy else _nft_rules(version)


def _update(program: str, version: int, *, is_forwarding: bool) -> None:
    if not (listing := _list_rules(program, version)):
        return
    interfaces = {name for _, name in socket.if_nameindex()}
    if commands := changes(listing, interfaces, is_forwarding=is_forwarding):
        transaction = "\n".join(["*filter", *commands, "COMMIT\n"])
        iptables.run(f"{program}-restore", "--noflush", transaction)
        logger.info("exception to Docker's forward policy updated: program=%s", program)


def _nft_rules(version: int) -> str:
    """Return the output of `iptables-nft -S`, or "" if Docker has not used that table."""
    with Channel(NETLINK_NETFILTER) as channel:
        chains = nft_dumps.read_chains(channel.dump(nft_dumps.list_chains()), "filter")
    family = {4: socket.AF_INET, 6: socket.AF_INET6}[version]
    is_used = any(
        chain_family == family and name.startswith(("DOCKER", IPTABLES_CHAIN))
        for chain_family, name in chains
    )
    return iptables.run(iptables.NFT[version], "-S") if is_used else ""
