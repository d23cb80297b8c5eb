"""Detects when Tailscale's anti-spoofing rule drops the cluster's own packets.

Tailscale drops input from 100.64.0.0/10 unless it arrives on `tailscale0`. The gateway pool of a
cluster whose state names none lies within that range. As in `firewalls`, hivewire reports a remedy
and does not modify the other program's tables.

Source: Tailscale's util/linuxfw, in its iptables and nftables modes.
"""

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network
from pathlib import Path

from dataplane.addressing import SHARED_SPACE
from dataplane.kernel.host import iptables
from dataplane.kernel.host.firewalls import TAILSCALE_CHAIN
from dataplane.kernel.names import INGRESS_DEVICE, PORT_PREFIX
from dataplane.kernel.netlink import nft_dumps
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.netlink.nft_dumps import Chain, FilterRule

_DEVICE = "tailscale0"
_IPTABLES_RULE = f"-A {TAILSCALE_CHAIN} -s {SHARED_SPACE} ! -i {_DEVICE} -j DROP"
_OUR_DEVICES = (INGRESS_DEVICE, f"{PORT_PREFIX}+", "lo")


def is_running() -> bool:
    """Return whether Tailscale's interface exists in the calling thread's network namespace."""
    return Path("/proc/sys/net/ipv4/conf", _DEVICE).exists()


def find_conflicts(pool: IPv4Network) -> list[str]:
    """Return a message with a remedy for each Tailscale firewall rule that drops task traffic.

    `pool` is the address range from which tasks get the addresses that connect them to their node.
    This reads all firewall rules in the calling thread's network namespace, which can be slow.
    """
    if not pool.overlaps(SHARED_SPACE):
        return []
    try:
        with Channel(NETLINK_NETFILTER) as channel:
            rules = nft_dumps.read_filter_rules(channel.dump(nft_dumps.list_rules()))
    except OSError:
        rules = []
    found = [_explain(chain, pool) for chain in _blocking_chains(rules)]
    return [*found, *legacy_conflicts(iptables.legacy_rules(), pool)]


def legacy_conflicts(rules: str, pool: IPv4Network) -> list[str]:
    """Return a message with a remedy if Tailscale's legacy iptables rule drops task traffic (pure).

    Args:
        rules: Output of `iptables-legacy -S`.
        pool: The address range from which tasks get the addresses that connect them to their node.
    """
    before, found, _ = rules.partition(_IPTABLES_RULE)
    if not found or f"-A {TAILSCALE_CHAIN} -s {pool} -i {INGRESS_DEVICE} " in before:
        return []
    return [_finding(TAILSCALE_CHAIN, pool, _iptables_remedy("iptables-legacy", pool))]


def _blocking_chains(rules: Iterable[FilterRule]) -> Iterator[Chain]:
    """Yield the chains where Tailscale's drop rule precedes any rule for the ingress device."""
    checked: set[Chain] = set()
    for rule in rules:
        if rule.chain in checked:
            continue
        if INGRESS_DEVICE.encode() in rule.equal:
            checked.add(rule.chain)
        elif (
            rule.is_drop
            and _DEVICE.encode() in rule.unequal
            and SHARED_SPACE.network_address.packed.rstrip(b"\0") in rule.equal
        ):
            checked.add(rule.chain)
            yield rule.chain


def _explain(chain: Chain, pool: IPv4Network) -> str:
    location = f"{chain.family_name} {chain.table} {chain.name}"
    # Use iptables for its own table, because it cannot read the table after `nft` has changed it.
    if location == f"ip filter {TAILSCALE_CHAIN}":
        return _finding(location, pool, _iptables_remedy("iptables", pool))
    commands = (
        f'nft \'insert rule {location} iifname "{device.replace("+", "*")}" '
        f"ip saddr {pool} return'"
        for device in _OUR_DEVICES
    )
    return _finding(location, pool, " && ".join(commands))


def _iptables_remedy(command: str, pool: IPv4Network) -> str:
    # RETURN instead of ACCEPT, so that the host's other rules still apply to tasks.
    insert = f"{command} -I {TAILSCALE_CHAIN} -i $d -s {pool} -j RETURN"
    return f"for d in {' '.join(_OUR_DEVICES)}; do {insert}; done"


def _finding(location: str, pool: IPv4Network, remedy: str) -> str:
    return (
        f'Tailscale\'s rule `iifname != "{_DEVICE}" ip saddr {SHARED_SPACE} drop` in chain '
        f"{location} drops packets from the cluster's gateway pool {pool}: this node cannot "
        "reach published ports, and tasks cannot reach this node. Set the Tailscale node attribute "
        "disable-linux-cgnat-drop-rule for this host. For a workaround that lasts until "
        f"tailscaled restarts, run as root: {remedy}"
    )
