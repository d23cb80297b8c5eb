"""The firewall table of the sealed namespace: which node may send to which network (pure).

The encrypted tunnels prove which node a packet comes from, not what it may be a member of: without
these rules a member of one encrypted network could send frames to another.
"""

from __future__ import annotations

from dataplane.kernel.names import TABLE
from dataplane.kernel.rules import nft
from dataplane.state import EncryptionState

TABLE_NAME = f"ip {TABLE}"
_MEMBER = "ip saddr . @th,96,24"
"""Source, and the VNI behind 8 bytes of UDP and 4 of VXLAN flags (RFC 7348)."""


def digest(encryption: EncryptionState) -> str:
    """Return a short name for a seal, its peers included."""
    peers = sorted(f"{p.index} {p.address} {p.key.hex()}" for p in encryption.peers)
    own = f"{encryption.address} {encryption.port} {encryption.mtu}"
    return nft.digest("\n".join(_body(encryption)), (own, *peers))


def full(encryption: EncryptionState) -> str:
    """Return the commands that make the table so, whatever it was."""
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
