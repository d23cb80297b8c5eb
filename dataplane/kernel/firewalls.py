"""Finds other firewalls that drop forwarded packets, and names the command that mends it.

A packet must be accepted by every base chain of a hook, so ours cannot overrule the others, and
their tables are not ours to change: the operator is told the command. A rule of theirs that names
our tunnel says that this was done. From outside, the commands accept only published ports (DNAT)
and replies, so that the other firewall remains a second barrier behind `filter_rules`.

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
"""Rules for our tunnel in this chain concern input only; see `tailscale`."""
_FIREWALLD_TABLE = "firewalld"
_CHAINS = {"DOCKER-USER": "Docker", "ufw-user-forward": "ufw"}
"""Whose a table is that has such a chain. Docker's first: its chain comes before the others."""
_LEGACY = "iptables-legacy"
_LEGACY_TABLES = Path("/proc/thread-self/net/ip_tables_names")
_LEGACY_TIMEOUT_S = 5.0


def find_conflicts() -> list[str]:
    """Return who drops what this node forwards, with the command that mends it, a sentence each.

    Asked in the calling thread's network namespace; nobody, where the kernel does not tell.
    """
    try:
        with Channel(NETLINK_NETFILTER) as channel:
            chains = dumps.read_all_chains(channel.dump(dumps.list_chains()))
            blocking = [chain for chain in chains if _is_blocking(chain)]
            # A machine may have many thousand rules: they are read only where it matters.
            rules = channel.dump(dumps.list_rules()) if blocking else []
    except OSError:
        return []
    allowed = dumps.tables_mentioning(rules, INGRESS_DEVICE, ignored_chain=TAILSCALE_CHAIN)
    found = [
        _describe_chain(chain, {other.name for other in chains if other.table == chain.table})
        for chain in blocking
        if (chain.family, chain.table) not in allowed
    ]
    return [*dict.fromkeys(found), *legacy_conflicts(legacy_rules())]


def legacy_conflicts(rules: str) -> list[str]:
    """Return the same of the tables that `iptables-legacy -S` prints as `rules`."""
    others = (line for line in rules.splitlines() if TAILSCALE_CHAIN not in line)
    if "-P FORWARD DROP" not in rules or any(INGRESS_DEVICE in line for line in others):
        return []
    chains = {line.split()[1] for line in rules.splitlines() if line.startswith("-N ")}
    return [_describe_iptables(_LEGACY, chains)]


def _is_blocking(chain: Chain) -> bool:
    # firewalld's policy is to accept, and its last rule rejects.
    is_dropping = chain.is_drop or chain.table == _FIREWALLD_TABLE
    return chain.is_forward and is_dropping and chain.table != TABLE


def _describe_chain(chain: Chain, siblings: Collection[str]) -> str:
    if chain.table == _FIREWALLD_TABLE:
        devices = " ".join(f"--add-interface={device}" for device in _DEVICES)
        remedy = f"firewall-cmd --permanent --zone=trusted {devices} && firewall-cmd --reload"
        return _finding("firewalld", remedy)
    if chain.name == "FORWARD":
        return _describe_iptables("iptables", siblings)
    location = f"{chain.family_name} {chain.table} {chain.name}"
    remedy = " && ".join(f"nft 'insert rule {location} {match} accept'" for match in _NFT_MATCHES)
    return _finding(f"the nftables chain {location}", remedy)


def _describe_iptables(command: str, chains: Collection[str]) -> str:
    chain, owner = next(
        ((c, owner) for c, owner in _CHAINS.items() if c in chains), ("FORWARD", "")
    )
    if owner == "ufw":
        # `ufw route` cannot match the state of a connection.
        rule = "-A ufw-before-forward $m -j ACCEPT"
        do = f'sed -i "/^# End required lines/a {rule}" /etc/ufw/before.rules'
    else:
        do = f"{command} -I {chain} $m -j ACCEPT"
    reload = "; ufw reload" if owner == "ufw" else ""
    # Through `sh`, because zsh would not split $m into words.
    matches = " ".join(f'"{match}"' for match in _IPTABLES_MATCHES)
    remedy = f"sh -c 'for m in {matches}; do {do}; done{reload}'"
    return _finding(owner or f"the FORWARD policy of {command}", remedy)


def _finding(owner: str, remedy: str) -> str:
    return (
        f"{owner} drops what this node forwards: published ports and the tasks' way out may not "
        f"work. As root: {remedy}"
    )


def legacy_rules() -> str:
    """Return what `iptables-legacy` has, without making it load its tables."""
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
