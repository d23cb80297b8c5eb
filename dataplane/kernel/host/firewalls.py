"""Detects host firewalls that drop forwarded packets, and suggests a command to allow them.

A packet must be accepted by every base chain of a netfilter hook, so hivewire's rules cannot
override another firewall. hivewire does not modify other programs' tables; it reports a command for
the operator to run. A table with a rule that mentions the ingress VXLAN device counts as fixed.
From outside, the suggested rules accept only published ports (DNAT) and replies, so the other
firewall remains a second barrier behind `filter_rules`.

Source: iptables(8) with its variants -nft and -legacy, ufw(8), firewall-cmd(1).
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Collection
from pathlib import Path

from dataplane.kernel.names import INGRESS_DEVICE, INSIDE_GROUP, PORT_PREFIX, TABLE
from dataplane.kernel.netlink import dumps
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.netlink.dumps import Chain
from dataplane.kernel.netlink.rtnetlink import AF_INET6

_DEVICES = (INGRESS_DEVICE, f"{PORT_PREFIX}+")
_IPTABLES_MATCHES = (
    f"-i {PORT_PREFIX}+",
    f"-i {INGRESS_DEVICE} -o {PORT_PREFIX}+",
    f"-i {INGRESS_DEVICE} -m conntrack --ctstate ESTABLISHED,RELATED",
    *(f"-o {device} -m conntrack --ctstate DNAT,ESTABLISHED,RELATED" for device in _DEVICES),
)
_NFT_MATCHES = (
    f'iifname "{PORT_PREFIX}*"',
    f'iifname "{INGRESS_DEVICE}" oifname "{PORT_PREFIX}*"',
    f'iifname "{INGRESS_DEVICE}" ct state established,related',
    f"oifgroup {INSIDE_GROUP} ct state established,related",
    f"oifgroup {INSIDE_GROUP} ct status dnat",
)
TAILSCALE_CHAIN = "ts-input"
"""Tailscale's input chain. Its rules do not affect forwarding; see the `tailscale` module."""
_FIREWALLD_TABLE = "firewalld"
_CHAINS = {"DOCKER-USER": "Docker", "ufw-user-forward": "ufw", "ufw6-user-forward": "ufw"}
"""The program that owns a table, by a chain that identifies it. Docker is listed first because its
chain is evaluated first.
"""
_LEGACY = "iptables-legacy"
_LEGACY_TABLES = Path("/proc/thread-self/net/ip_tables_names")
_LEGACY_TIMEOUT_S = 5.0


def find_conflicts() -> list[str]:
    """Return one message for each firewall that drops the packets that this node forwards.

    Each message includes a command that fixes the problem. The rules are read in the calling
    thread's network namespace. If they cannot be read, the list is empty.
    """
    try:
        with Channel(NETLINK_NETFILTER) as channel:
            chains = dumps.read_all_chains(channel.dump(dumps.list_chains()))
            has_ipv6 = any((it.family, it.table) == (AF_INET6, TABLE) for it in chains)
            chains = [chain for chain in chains if has_ipv6 or chain.family != AF_INET6]
            blocking = [chain for chain in chains if _is_blocking(chain)]
            # A host may have thousands of rules, so read them only if a chain could block traffic.
            rules = channel.dump(dumps.list_rules()) if blocking else []
    except OSError:
        return []
    allowed = dumps.tables_mentioning(rules, INGRESS_DEVICE, ignored_chain=TAILSCALE_CHAIN)
    found = [
        _describe_chain(
            chain,
            {it.name for it in chains if (it.family, it.table) == (chain.family, chain.table)},
        )
        for chain in blocking
        if (chain.family, chain.table) not in allowed
    ]
    return [*dict.fromkeys(found), *legacy_conflicts(legacy_rules())]


def legacy_conflicts(rules: str) -> list[str]:
    """Return a message with a fix if the legacy iptables rules drop forwarded packets.

    Args:
        rules: Output of `iptables-legacy -S`.
    """
    others = (line for line in rules.splitlines() if TAILSCALE_CHAIN not in line)
    if "-P FORWARD DROP" not in rules or any(INGRESS_DEVICE in line for line in others):
        return []
    chains = {line.split()[1] for line in rules.splitlines() if line.startswith("-N ")}
    return [_describe_iptables(_LEGACY, chains)]


def _is_blocking(chain: Chain) -> bool:
    # firewalld's chain has an accept policy, but its last rule rejects.
    is_dropping = chain.is_drop or chain.table == _FIREWALLD_TABLE
    return chain.is_forward and is_dropping and chain.table != TABLE


def _describe_chain(chain: Chain, siblings: Collection[str]) -> str:
    if chain.table == _FIREWALLD_TABLE:
        devices = " ".join(f"--add-interface={device}" for device in _DEVICES)
        remedy = f"firewall-cmd --permanent --zone=trusted {devices} && firewall-cmd --reload"
        return _finding("firewalld", remedy)
    if chain.name == "FORWARD":
        return _describe_iptables("ip6tables" if chain.family == AF_INET6 else "iptables", siblings)
    location = f"{chain.family_name} {chain.table} {chain.name}"
    remedy = " && ".join(f"nft 'insert rule {location} {match} accept'" for match in _NFT_MATCHES)
    return _finding(f"the nftables chain {location}", remedy)


def _describe_iptables(command: str, chains: Collection[str]) -> str:
    chain, owner = next(
        ((c, owner) for c, owner in _CHAINS.items() if c in chains), ("FORWARD", "")
    )
    if owner == "ufw":
        # `ufw route` cannot match the state of a connection.
        six = "6" if command == "ip6tables" else ""
        rule = f"-A ufw{six}-before-forward $m -j ACCEPT"
        do = f'sed -i "/^# End required lines/a {rule}" /etc/ufw/before{six}.rules'
    else:
        do = f"{command} -I {chain} $m -j ACCEPT"
    reload = "; ufw reload" if owner == "ufw" else ""
    # Use `sh` explicitly, because zsh would not split $m into words.
    matches = " ".join(f'"{match}"' for match in _IPTABLES_MATCHES)
    remedy = f"sh -c 'for m in {matches}; do {do}; done{reload}'"
    return _finding(owner or f"the FORWARD policy of {command}", remedy)


def _finding(owner: str, remedy: str) -> str:
    return (
        f"{owner} drops forwarded packets, so published ports and outbound connections from "
        "tasks may fail. This command opens all published ports, whatever the firewall's input "
        f"rules say; the label hivewire.port.PORT.from restricts one. As root: {remedy}"
    )


def legacy_rules() -> str:
    """Return the output of `iptables-legacy -S`, or "" if the legacy filter table is not in use.

    The command is skipped in that case, because running it would load the table.
    """
    try:
        if "filter" not in _LEGACY_TABLES.read_text().split() or shutil.which(_LEGACY) is None:
            return ""
        command = [_LEGACY, "-w", "-S"]
        listed = subprocess.run(
            command, capture_output=True, text=True, timeout=_LEGACY_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return listed.stdout
