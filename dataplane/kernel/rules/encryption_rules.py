"""Renders the WireGuard namespace's nftables table, which enforces network membership (pure).

WireGuard authenticates the sending node, but not its membership in an overlay network. Without
these rules, a member of one encrypted network could inject frames into another.
"""

from __future__ import annotations

from dataplane.kernel.names import TABLE
from dataplane.kernel.rules import nft
from dataplane.state import EncryptionState

TABLE_NAME = f"ip {TABLE}"
_MEMBER = "ip saddr . @th,96,24"
"""Expression for a packet's source address and VNI. The VNI follows the 8-byte UDP header and 4
bytes of VXLAN flags (RFC 7348).
"""


def digest(encryption: EncryptionState) -> str:
    """Return a digest of the WireGuard configuration, including its peers and firewall rules."""
    peers = sorted(f"{p.index} {p.address} {p.key.hex()}" for p in encryption.peers)
    own = f"{encryption.address} {encryption.port} {encryption.mtu}"
    return nft.digest("\n".join(_body(encryption)), (own, *peers))


def full(encryption: EncryptionState) -> str:
    """Return nftables commands that atomically replace the WireGuard namespace's table."""
    generation = nft.chain_block(nft.generation_chain(digest(encryption)), [])
    return nft.replace_table(TABLE_NAME, [*generation, *_body(encryption)])


def _body(encryption: EncryptionState) -> list[str]:
    members = sorted(f"{address} . {vni}" for address, vni in encryption.members)
    rule = f"udp dport {encryption.vxlan_port} {_MEMBER} @members accept"
    hook = "type filter hook input priority 0; policy drop"
    return [
        *nft.set_block("members", f"typeof {_MEMBER}", members),
        *nft.chain_block("input", [rule], hook),
    ]
