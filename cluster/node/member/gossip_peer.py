"""Configures this node's gossip peer, and probes the hosts of members that gossip declares dead."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random

from cluster.ca.tls import TlsContexts, node_of_untrusted
from cluster.node.storage.config import Profile
from cluster.node.storage.state_file import MembershipRecord
from gossip.core import GossipConfig
from gossip.keys import SecretKeys
from gossip.peer import Peer

LOCAL_PROBE_S = 0.4
"""Interval between gossip failure probes when several daemons run on one host (profile `local`).

It is longer than in `GossipConfig.local`, because the daemons compete for CPU time.
"""
RESTART_S = 2.5
"""Minimum time that gossip waits before it declares an unresponsive node dead (profile `local`).

A daemon that restarts within this time stays READY. The `local` profile is for many daemons on one
host, where a restart takes longer than a probe interval.
"""
LOCAL_SUSPICION_MULTIPLIER_MAX = 3
HOST_PROBE_TIMEOUT_S = 1.0


def create_peer(
    record: MembershipRecord, profile: Profile, keys: SecretKeys, contexts: TlsContexts, rng: Random
) -> Peer:
    """Return this node's gossip peer, not yet running.

    Args:
        record: This node's membership.
        profile: Selects the timing of failure detection.
        keys: This node's gossip keys.
        contexts: Provides the TLS contexts for gossip streams.
        rng: Randomness for the protocol.
    """
    return Peer(
        node_id=record.node,
        cluster_id=record.cluster,
        data_address=record.data_address,
        config=_gossip_config(profile),
        keys=keys,
        rng=rng,
        server_ssl=lambda: contexts.gossip_server,
        client_ssl=lambda: contexts.gossip_client,
        node_of_untrusted=lambda der: node_of_untrusted(der, record.cluster),
    )


async def probe_host(address: str, port: int) -> bool:
    """Return whether a host is up: it accepts or refuses a TCP connection within the timeout."""
    try:
        async with asyncio.timeout(HOST_PROBE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(address, port)
    except ConnectionRefusedError:
        return True
    except (OSError, TimeoutError):
        return False
    writer.close()
    return True


def _gossip_config(profile: Profile) -> GossipConfig:
    if profile is Profile.LAN:
        return GossipConfig.lan()
    return replace(
        GossipConfig.local(),
        probe_interval_s=LOCAL_PROBE_S,
        suspicion_floor_s=RESTART_S,
        suspicion_max_multiplier=LOCAL_SUSPICION_MULTIPLIER_MAX,
    )
