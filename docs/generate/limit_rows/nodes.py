"""The limits and timers of nodes and managers."""

from cluster.agent.tasks import draining
from cluster.aio import overload
from cluster.api import node_proxy
from cluster.api.admin import shutdown as shutdown_route
from cluster.api.admin import users
from cluster.api.dashboard import collector, log_view
from cluster.api.dashboard import routes as dashboard
from cluster.api.engine import events
from cluster.api.swarm import log_collector
from cluster.client.connection import fallback, ssh_address
from cluster.client.provision import host
from cluster.consensus import node as raft
from cluster.consensus.config import RaftConfig
from cluster.consensus.storage import reserve
from cluster.dispatch import channel, connections, messages
from cluster.dispatch.sessions import reporter, server
from cluster.local import bootstrap
from cluster.model import cluster, node
from cluster.node.manager import leader_health, recovery
from cluster.node.member import clones, cluster_member, conditions, floating, shutdown
from cluster.runtime import eviction
from dataplane.kernel.host import conntrack_shares, sandbox_shares, tables
from docs.generate.limit_rows import Sections, duration, size
from gossip.core import GossipConfig

_RAFT = RaftConfig()
_GOSSIP = GossipConfig.lan()
_RAFT_RESERVES = 3
"""The log and its spare each take one reserve, and the snapshot and its spare half of one."""

SECTIONS: Sections = {
    "Managers": [
        (
            "Election timeout",
            f"{_RAFT.election_timeout_s_min:g} to {duration(_RAFT.election_timeout_s_max)}",
        ),
        ("Busy timeout, for a silent leader whose host responds", duration(_RAFT.busy_timeout_s)),
        ("Wait of a read without a leader", duration(raft.READ_S)),
        ("Wait of a write without a leader", duration(raft.PROPOSE_S)),
        ("Wait of either for a slow leader", duration(raft.SLOW_S_MAX)),
        (
            "Time without the leader until a manager refuses sessions",
            duration(reporter.ISOLATION_TIMEOUT_S),
        ),
        (
            "Time without other managers' reports until a leader hands over",
            duration(leader_health.REPORT_TIMEOUT_S),
            f"It grows to {duration(leader_health.REPORT_TIMEOUT_S_MAX)} if that recurs.",
        ),
        ("Removed nodes that the managers remember", node.REMOVED_NODES_MAX),
        ("Wait for nodes to reconnect after a recovery", duration(recovery.RECONNECT_WAIT_S)),
        (
            "Disk space reserved for Raft",
            size(_RAFT_RESERVES * reserve.LOG_RESERVE_BYTES_MAX),
            (
                f"At most {_RAFT_RESERVES * reserve.LOG_RESERVE_SHARE_MAX:.0%} of a small file "
                "system. It grows with a large snapshot."
            ),
        ),
    ],
    "Node failures, restarts and shutdowns": [
        ("Heartbeats that a node may miss", server.HEARTBEATS_MISSED_MAX),
        (
            "Longest extension of that under overload",
            duration(server.ALLOWANCE_S_MAX),
            (
                f"It is {overload.DELAYS_PER_EXCHANGE} times the time by which the longest stall "
                f"of the last {duration(overload.MEMORY_S)} exceeded "
                f"{duration(overload.HARMLESS_DELAY_S)}. A worker's own stalls add at most "
                f"{duration(messages.NODE_ALLOWANCE_S_MAX)}."
            ),
        ),
        ("Time until a session with a dead host ends", duration(channel.USER_TIMEOUT_MS / 1000)),
        (
            "Time for a node to answer its clone's challenge",
            duration(server.CHALLENGE_S),
            f"A refused copy asks again every {duration(clones.ASK_INTERVAL_S)}.",
        ),
        ("Wait of a changed host that boots without a quorum", duration(clones.SILENCE_S)),
        ("Interval of gossip probes", duration(_GOSSIP.probe_interval_s)),
        (
            "Suspicion before gossip declares a node dead",
            duration(_GOSSIP.suspicion_multiplier * _GOSSIP.probe_interval_s),
            "Longer with more than ten nodes, and until other nodes confirm it.",
        ),
        ("Replacement delay in a local cluster", duration(bootstrap.REPLACEMENT_DELAY_S)),
        ("Grace period of a daemon's restart", duration(node.RESTART_GRACE_S)),
        ("Wait to announce a restart", duration(cluster_member.ANNOUNCE_RESTART_S)),
        (
            "Handover of floating addresses",
            duration(floating.HANDOVER_TIMEOUT_S),
            f"A shutdown waits {duration(floating.HOOK_HANDOVER_S)} for the successor's hook.",
        ),
        (
            "Wait at shutdown for a service's last replica to move",
            duration(shutdown_route.MOVE_TIMEOUT_S),
            f"`--move-timeout` allows up to {duration(shutdown_route.MOVE_TIMEOUT_S_MAX)}.",
        ),
        ("Wait at shutdown for other nodes' load balancers", duration(draining.DRAIN_SHUTDOWN_S)),
        (
            "Wait at shutdown for unreachable managers",
            duration(shutdown.MANAGER_TIMEOUT_S),
            "Both before and after the tasks stop.",
        ),
        ("Time in which a booted node takes only its share", duration(shutdown.JUST_REBOOTED_S)),
        (
            "Time in which an expired node certificate can be renewed",
            duration(cluster.RENEWAL_GRACE_S),
            "`--cert-renewal-grace` changes it.",
        ),
    ],
    "Resource pressure": [
        (
            "Free space that causes `DiskPressure`",
            f"{node.DISK_MARGIN_SHARE:.0%}",
            (
                f"At most {size(node.DISK_MARGIN_BYTES_MAX)}, or "
                f"{node.DISK_MARGIN_INODES_MAX:,} inodes."
            ),
        ),
        (
            "Available memory that causes `MemoryPressure`",
            f"{node.MEMORY_MARGIN_SHARE:.0%}",
            f"At most {size(node.MEMORY_MARGIN_BYTES_MAX)}.",
        ),
        (
            "Free entries that cause `ConntrackPressure` or `NeighborPressure`",
            f"{node.TABLE_MARGIN_SHARE:.0%}",
            "Of `nf_conntrack_max` or `gc_thresh3`.",
        ),
        (
            "Recovery that ends a condition",
            duration(node.CONDITION_RECOVERY_S),
            (
                f"With {node.RECOVERY_FACTOR:g} times the threshold free, checked every "
                f"{duration(conditions.SAMPLE_INTERVAL_S)}."
            ),
        ),
        (
            "Free space below which a task can be evicted",
            f"{eviction.LOW_SHARE:.0%}",
            f"At most {size(eviction.LOW_BYTES_MAX)}, or {eviction.LOW_INODES_MAX:,} inodes.",
        ),
        (
            "Smallest writable layer that is evicted",
            f"{eviction.LAYER_SHARE_MIN:.0%} of the disk",
            (
                f"All layers must account for {eviction.BLAME_SHARE_MIN:.0%} of the space consumed "
                f"in the last {duration(eviction.HISTORY_SAMPLES_MAX * eviction.CHECK_INTERVAL_S)}."
            ),
        ),
        (
            "Use of the conntrack table at which entries are evicted",
            f"{conntrack_shares.FULL_RATIO:.0%}",
            f"Down to {conntrack_shares.RELIEVED_RATIO:.0%}.",
        ),
        (
            "Conntrack entries that a source address always keeps",
            f"{conntrack_shares.HOLDER_RATIO_MIN:.0%}",
            f"One that fills the table is blocked for {duration(conntrack_shares.BLOCK_S)}.",
        ),
        (
            "Conntrack entries of all sandboxes",
            f"{sandbox_shares.FULL_TABLES_MAX} times `nf_conntrack_max`",
        ),
        (
            "Neighbor entries of a sandbox",
            sandbox_shares.NEIGHBOR_SHARE,
            "Plus one for each endpoint of the node's networks.",
        ),
    ],
    "Sysctls": [
        (
            f"`{tables.NEIGHBOR_LIMIT}`",
            tables.NEIGHBORS,
            "`gc_thresh2` gets half. Also for IPv6, once there is a dual-stack network.",
        ),
        (
            f"`{tables.CONNTRACK_LIMIT}`",
            f"{tables.CONNECTIONS_PER_CPU:,} per CPU",
            (
                f"From {tables.CONNECTIONS_MIN:,} to {tables.CONNECTIONS_MAX:,}. "
                "`nf_conntrack_buckets` grows with it."
            ),
        ),
        (
            "`fs.epoll.max_user_watches`, `fs.inotify.max_user_*`",
            "The kernel's maximum",
            "Tasks share them by user ID.",
        ),
    ],
    "Remote access": [
        (
            "Wait for a context's manager",
            duration(fallback.QUICK_TIMEOUT_S),
            f"If no other has a leader, {duration(ssh_address.LOGIN_TIMEOUT_S)} more.",
        ),
        ("Wait of `machine` for another package manager", duration(host.LOCK_TIMEOUT_S)),
        ("Longest validity of a user's certificate", duration(users.VALIDITY_S_MAX)),
        (
            "Commands that a manager forwards to all nodes at once",
            connections.DIAL_BACKS_MAX,
            (
                f"Dashboards can use {collector.CONNECTIONS_MAX}. `service logs` can use "
                f"{log_collector.STREAMS_MAX + log_collector.READS_MAX}, and "
                f"{log_collector.NODE_STREAMS_MAX + log_collector.NODE_READS_MAX} per node."
            ),
        ),
        (
            "Requests of read-only users that are forwarded to one node at once",
            node_proxy.READERS_MAX,
            f"One user can have {node_proxy.READER_MAX}.",
        ),
    ],
    "Dashboard": [
        (
            "Viewers of a node",
            dashboard.STREAMS_MAX["cluster"],
            (
                f"{dashboard.STREAMS_MAX['service']} can view a service. The last "
                f"{dashboard.RESERVED_STREAMS} of each are reserved for administrators."
            ),
        ),
        ("Nodes that a view, or `stats`, samples", collector.NODES_MAX, "It says if it omits any."),
        (
            "Past events that a daemon keeps",
            events.EVENTS_KEPT_MAX,
            "The event list also has the failed tasks in the task history.",
        ),
        (
            "Lines of the log view",
            log_view.LINES_MAX,
            (
                f"Each has up to {log_view.LINE_LENGTH_MAX:,} characters. The view starts from at "
                f"most {log_view.BACKLOG_LINES_MAX:,} earlier lines, and marks each omission."
            ),
        ),
        (
            "Lines per second of the log view",
            log_view.LINES_PER_S_MAX,
            f"After {duration(log_view.BEHIND_S_MAX)} at this rate, it skips to the newest ones.",
        ),
    ],
}
