"""Whose gossip counts: this node's secret, and the public keys that the managers list.

The secret is made once, beside the node's certificate, and outlives that: records and packets would
otherwise have to be signed and sealed anew with each renewal. Who loses it makes another, and tells
the managers its new public keys when its session begins.
"""

from __future__ import annotations

import logging
import secrets

from cluster.model.assignment import ClusterInfo
from cluster.node.storage.keystore import GOSSIP_SECRET, KeyStore
from gossip.keys import SecretKeys
from gossip.members import MemberEntry

logger = logging.getLogger(__name__)

_SECRET_BYTES = 32


def load(keystore: KeyStore) -> SecretKeys:
    """Return this node's keys; makes their secret if there is none that can be read."""
    try:
        secret = keystore.read(GOSSIP_SECRET)
    except OSError:
        secret = b""
    if len(secret) != _SECRET_BYTES:
        secret = secrets.token_bytes(_SECRET_BYTES)
        try:
            keystore.write(GOSSIP_SECRET, secret)
        except OSError as error:  # a full disk, at the first start after an upgrade
            logger.warning("secret not kept, the next start makes another: error=%s", error)
    return SecretKeys(secret)


def member_entries(info: ClusterInfo) -> list[MemberEntry]:
    """Return the nodes that gossip; one of an older version has no key for it."""
    return [
        MemberEntry(node.id, node.address, node.gossip_port, node.data_address, node.gossip_key)
        for node in info.nodes
        if node.address and node.gossip_key
    ]
