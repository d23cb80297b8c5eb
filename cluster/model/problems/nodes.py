"""The kinds of problems that the cluster state shows for nodes and floating addresses (pure)."""

from cluster.model.network import ENCRYPT_INGRESS
from cluster.model.problems.kind import ERROR, WARNING, Cause, Kind
from cluster.model.problems.remedies import AWAIT_LEADER
from cluster.model.task import Reason

FRAGILE_MANAGER_COUNT = 2
"""The number of managers that tolerates no failure, and fails twice as often as one."""
NO_LEADER = Cause(("no-leader",))
"""Without a majority, only its remedy works for the missing managers, so it comes first."""
NO_MANAGER = Cause(("no-manager",))
LOST_NODE = Cause(("node-down", "node-unreachable", "no-report"))
_START_NODE = "Start the host and its daemon, and run `sudo hivewire doctor` there"

NODE_KINDS = (
    Kind(
        "node-error", ERROR, "has an error: {error}", "The daemon's log on {node} has the details"
    ),
    Kind(
        "no-leader",
        ERROR,
        "knows no leader, so nothing is changed or replaced, and its view may be outdated",
        (
            "Start, unlock or reconnect a majority of the managers. If their addresses have "
            "changed, run `sudo hivewire swarm join ADDRESS` on {node} with another manager's. "
            "Only if they are lost for good, run `sudo hivewire swarm init --force-new-cluster` on "
            "{node}"
        ),
    ),
    Kind(
        "no-manager",
        ERROR,
        "has no session with a manager, so it receives no changes and its view may be outdated",
        (
            "Start or reconnect the managers. `sudo hivewire doctor` on {node} tests their control "
            "ports. If their addresses have changed, run `sudo hivewire swarm join ADDRESS` on "
            "{node}"
        ),
        causes=(Cause(("no-session",)),),
    ),
    Kind(
        "two-managers",
        WARNING,
        "has two managers, so the loss of either one stops all changes and replacements",
        (
            "Add a third with `hivewire machine add --manager USER@HOST` or `hivewire node promote "
            "NODE`, or keep only one with `hivewire node demote NODE`"
        ),
    ),
    Kind(
        "backup-key-unconfirmed",
        WARNING,
        "encrypts its backups with a restored key, which may have been rotated since",
        "Run `hivewire swarm backup-key --rotate`, and save the new key",
    ),
    Kind(
        "node-held",
        WARNING,
        "is paused since a restore, as another node may have newer data or know of its removal",
        (
            "Start all nodes that survive, and wait until they are Ready. Then run `hivewire node "
            "update --availability active {node_id}`"
        ),
        remedy_without_leader=AWAIT_LEADER,
    ),
    Kind(
        "node-down",
        ERROR,
        "is down",
        (
            "Start the host and its daemon, and run `sudo hivewire doctor` there. If it is gone "
            "for good, run `hivewire node rm --force {node_id}`"
        ),
        causes=(NO_LEADER, NO_MANAGER),
        remedy_without_leader=_START_NODE,
        stops_node=True,
    ),
    Kind(
        "node-unreachable",
        ERROR,
        "does not respond to gossip, so its replicas get no traffic",
        (
            "Start the host or its daemon, or restart a daemon that hangs. If both are running, "
            "allow its gossip port (7946/tcp and 7946/udp by default), and run `sudo hivewire "
            "doctor` on {node}"
        ),
        causes=(NO_LEADER, NO_MANAGER, Cause(("gossip",))),
        stops_node=True,
    ),
    Kind(
        "node-shut-down",
        WARNING,
        "has stopped its tasks for a shutdown, and starts no others",
        "Turn the host off, or run `sudo hivewire node shutdown --cancel` on {node}",
    ),
    Kind(
        "daemon-stopped",
        WARNING,
        "announced a restart of its daemon, which has not returned",
        "Start or unlock the daemon on {node} before the node counts as down",
        causes=(NO_LEADER,),
    ),
    Kind(
        "no-report",
        ERROR,
        "does not report to any manager, so it receives no tasks and its health is unknown",
        (
            "Run `sudo hivewire doctor` on {node} for the cause. It must be able to reach the "
            "managers' control port (2377/tcp by default)"
        ),
        causes=(NO_LEADER,),
    ),
    Kind(
        "manager-unreachable",
        WARNING,
        "is a manager without a Raft connection, so the cluster tolerates fewer failures",
        (
            "Start or unlock its daemon and run `sudo hivewire doctor` there, or replace it after "
            "`hivewire node demote {node_id}`"
        ),
        causes=(NO_LEADER, Cause(("node-down", "node-unreachable", "daemon-stopped"))),
        remedy_without_leader=_START_NODE,
    ),
    Kind(
        "low-resources",
        WARNING,
        "{shortages}",
        "Run `sudo hivewire doctor` on {node} for the usage and the fix",
        causes=(
            Cause(("disk",), reasons=(Reason.DISK_FULL,)),
            Cause(("memory", "conntrack", "neighbors"), reasons=(Reason.NONE,)),
        ),
    ),
    Kind(
        "needs-encryption",
        ERROR,
        "can run no task, because it is rootless or behind NAT and ingress is not encrypted",
        (
            "Run the daemon on {node} as root with an advertised address that the host has, or "
            + ENCRYPT_INGRESS
        ),
        remedy_without_leader=AWAIT_LEADER,
        stops_node=True,
    ),
    Kind(
        "no-encryption",
        ERROR,
        "can run no task, because it lacks WireGuard and the ingress network is encrypted",
        "Load the wireguard module on {node} or allow /dev/net/tun, then restart the daemon",
        stops_node=True,
    ),
    Kind(
        "subnet-overlap",
        WARNING,
        "has a route to {route}, which subnet {subnet} of network {network} hides from its tasks",
        (
            "If they need those addresses, remove the network's services, and run `hivewire "
            "network rm {network}` and `hivewire network create --subnet SUBNET {network}` with "
            "its other options. For a stack, set the subnet in ipam.config instead, and give the "
            "network another `name`"
        ),
        remedy_without_leader=AWAIT_LEADER,
    ),
    Kind(
        "gateway-overlap",
        WARNING,
        "has a route to {route}, which overlaps the gateway subnet {subnet} of a node's tasks",
        "Move that network to another range, or create a cluster with another --gateway-addr-pool",
    ),
    Kind(
        "haproxy-missing",
        WARNING,
        "forwards routed hostnames to other nodes, because HAProxy is missing",
        "Run `sudo apt install haproxy` or the equivalent on {node}",
    ),
    Kind(
        "haproxy-nowhere",
        ERROR,
        "does not serve routed hostnames, because HAProxy is missing on all nodes",
        "Run `sudo apt install haproxy` or the equivalent on {node}",
        fails_requests=True,
    ),
    Kind(
        "address-without-holder",
        ERROR,
        "has no holder, so clients cannot reach it",
        "Run `hivewire address inspect {address}` to see why no node takes it",
        causes=(LOST_NODE,),
    ),
    Kind(
        "address-held-twice",
        ERROR,
        "has several holders, which do not hear each other",
        "Check that the holders in `hivewire address ls` share one layer-2 segment",
    ),
)
