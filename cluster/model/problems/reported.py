"""The kinds of problems that follow from the faults that nodes report (pure).

Each `FaultKind` has one. Its text follows the name of the reporting node, and `{subject}` is
`Fault.subject`. `{vxlan_port}` and `{wireguard_port}` are the cluster's data path ports.
"""

from cluster.model.faults import FaultKind
from cluster.model.problems.kind import ERROR, OK, WARNING, Cause, Kind
from cluster.model.problems.remedies import AWAIT_LEADER

_BETWEEN = "in both directions between {node} and {subject}, and run `sudo hivewire doctor` on both"
NAT_BLOCKED = Kind(
    "nat-blocked",
    ERROR,
    "cannot reach {subject} at any address, and both are behind NAT",
    (
        "Forward {gossip_port}/udp and {wireguard_port}/udp to {subject} under the same "
        "numbers, or connect both hosts to a VPN. If you forward them to a worker that "
        "advertises a private address, also run `sudo hivewire swarm join --advertise-addr "
        "PUBLIC MANAGER` on it. If both share a LAN, allow these ports there. Meanwhile, the "
        "service label hivewire.balance=zone keeps connections within each site"
    ),
)

REPORTED_KINDS = (
    # The data plane and its sidecars.
    Kind(
        FaultKind.DATA_PLANE_FAILED,
        ERROR,
        "cannot apply its network configuration, so its tasks may not start or be reachable",
        (
            "Read the error in the daemon's log on {node}, and run `sudo hivewire doctor` there. "
            "If an address is in use, stop the program that `sudo ss -lnup` shows on the cluster's "
            "VXLAN or WireGuard port"
        ),
        stops_node=True,
    ),
    Kind(
        FaultKind.TASK_NETWORK_FAILED,
        ERROR,
        "cannot configure the network of task {subject}",
        (
            "Read the error in the daemon's log on {node}, then replace the task: "
            "`hivewire service update --force {service}`"
        ),
        remedy_without_leader=AWAIT_LEADER,
    ),
    Kind(
        FaultKind.SIDECAR_FAILED,
        ERROR,
        "cannot start or configure its {subject} sidecar, or the sidecar keeps exiting",
        "Read the error in the daemon's log on {node}. Until it is fixed, drain the node",
        stops_node=True,
    ),
    Kind(
        FaultKind.FIREWALL_BLOCKS,
        WARNING,
        "has a firewall that drops task traffic, so published ports, HTTPS or egress may fail",
        (
            "Run `sudo hivewire doctor` on {node}, and then the command that it prints for the "
            "firewall"
        ),
        causes=(Cause(("firewall",)),),
    ),
    Kind(FaultKind.PORTS_DENIED, OK, ""),
    Kind(
        "port-closed",
        WARNING,
        "has port {port}, whose {clients} the firewall of {nodes} denies",
        (
            "To open the port, run `{command}` on {nodes}. To keep it private, allow it there for "
            "certain clients only, or publish it at 127.0.0.1"
        ),
    ),
    Kind(
        "firewall-bypassed",
        WARNING,
        (
            "has port {port}, which was deployed before 0.7.0 and is open to all clients, although "
            "the firewall of {nodes} denies them"
        ),
        (
            "If the port is public, first run `{command}` on {nodes}. Once all nodes are upgraded, "
            "{deploy}, which makes it follow the firewall"
        ),
    ),
    Kind(
        FaultKind.PORT_TAKEN,
        WARNING,
        "does not serve published port {subject}, because it cannot bind the port on the host",
        "Stop the program that `sudo ss -lntup` shows for it on {node}, or publish another port",
    ),
    Kind(
        FaultKind.PORTS_EXCEED_FILES,
        WARNING,
        "cannot relay {subject} (for IPv6 clients, or as a rootless node), because each port "
        "takes an open file",
        "Raise `LimitNOFILE` in the daemon's unit on {node}, or `ulimit -Hn`, to 524288, and "
        "restart the daemon",
    ),
    Kind(
        FaultKind.PORTS_EXCEED_EPHEMERAL,
        WARNING,
        "cannot relay {subject} (for IPv6 clients, or as a rootless node), because too few "
        "ports would remain for outbound connections",
        "Publish a shorter range, or widen `net.ipv4.ip_local_port_range` on {node}",
    ),
    Kind(
        FaultKind.ADDRESS_HOOK_FAILED,
        ERROR,
        "holds floating address {subject}, but its address hook has failed",
        "Read the error in `hivewire address ls`. Drain {node} to move the address",
        remedy_without_leader=AWAIT_LEADER,
    ),
    Kind(FaultKind.ADDRESS_HELD, OK, ""),
    Kind(FaultKind.ADDRESS_NOT_HELD, OK, ""),
    # Traffic between nodes and to replicas.
    Kind(
        FaultKind.LINK_BROKEN,
        ERROR,
        "cannot reach {subject} by gossip or by tunnel, so it avoids the replicas there if it can",
        "Repair the route, or allow all of the cluster's ports, " + _BETWEEN,
    ),
    NAT_BLOCKED,
    Kind(
        FaultKind.VXLAN_BROKEN,
        ERROR,
        "cannot reach {subject} through VXLAN, so it avoids the replicas there if it can",
        "Allow {vxlan_port}/udp " + _BETWEEN,
    ),
    Kind(
        FaultKind.WIREGUARD_BROKEN,
        ERROR,
        "cannot reach {subject} through WireGuard, so it avoids the replicas there if it can",
        (
            "Allow {wireguard_port}/udp " + _BETWEEN + ". If both are behind NAT, forward that "
            "port to one of them under the same number, or connect both hosts to a VPN"
        ),
    ),
    Kind(
        FaultKind.NOT_LISTENING,
        ERROR,
        "runs replica {subject}, which does not listen on a port that it should serve",
        (
            "Find the port with `hivewire service ps --no-trunc {service}`, and the cause with "
            "`hivewire service logs {service}`. `hivewire service update --force {service}` "
            "restarts the replicas"
        ),
        remedy_without_leader=AWAIT_LEADER,
    ),
    # HTTP and certificates.
    Kind(
        FaultKind.SERVER_ERRORS,
        ERROR,
        "sees at least 5% of the HTTP requests to service {subject} fail with a 5xx status",
        (
            "Read `hivewire service logs {subject}`. For status 502 or 503, check "
            "`hivewire service ps {subject}` and the label hivewire.https.port"
        ),
        remedy_without_leader=AWAIT_LEADER,
        fails_requests=True,
        is_of_service=True,
    ),
    Kind(
        FaultKind.NO_RESPONSES,
        WARNING,
        "gets no HTTP response from some or all replicas of service {subject}, so clients give up",
        "Read `hivewire service logs {subject}`, and add a health check that detects a hung task",
        remedy_without_leader=AWAIT_LEADER,
        is_of_service=True,
    ),
    Kind(
        FaultKind.TLS_SECRET_EXPIRED,
        ERROR,
        "serves an expired certificate for service {subject}",
        "Replace the secret in its label hivewire.https.tls: `hivewire secret update SECRET FILE`",
        remedy_without_leader=AWAIT_LEADER,
        fails_requests=True,
        is_of_service=True,
    ),
    # State files.
    Kind(
        FaultKind.IDENTITY_DAMAGED,
        ERROR,
        "cannot take part in the cluster, because {subject} in its data root is damaged or missing",
        (
            "Restore the file from a copy. Otherwise run `sudo hivewire swarm leave --force` on "
            "{node}, which stops its tasks, and join again; if it is the only manager, copy its "
            "data root first, and run `sudo hivewire swarm restore BACKUP` instead of joining"
        ),
        stops_node=True,
    ),
    Kind(
        FaultKind.GOSSIP_KEY_DAMAGED,
        WARNING,
        "uses a temporary gossip key, because {subject} in its data root is damaged",
        "Delete the file, and restart the daemon on {node}",
    ),
    Kind(
        FaultKind.RAFT_DAMAGED,
        ERROR,
        "does not vote as a manager, because {subject} in its data root is damaged or missing",
        (
            "On another manager, run `hivewire node demote {node_id}` (without a quorum, after "
            "`sudo hivewire swarm init --force-new-cluster` there), and once this problem is gone, "
            "`hivewire node promote {node_id}`. If it is the only manager, copy its data root, "
            "then run `sudo hivewire swarm leave --force` and `sudo hivewire swarm restore BACKUP` "
            "on {node}"
        ),
    ),
    Kind(
        FaultKind.VOLUME_OPTIONS_LOST,
        ERROR,
        "does not mount volume {subject}, whose options were lost when volumes.json was damaged",
        (
            "On {node}, restore volumes.json from a copy, or run `sudo hivewire volume create "
            "{subject}` with the volume's original --opt and --label options, which keeps its data"
        ),
    ),
    Kind(
        FaultKind.VOLUME_DIRECTORY_DAMAGED,
        ERROR,
        "cannot mount a volume, because {subject} in its data root is not a directory",
        "On {node}, mount the disk that it links to, or restore it. If its data is lost, delete it",
    ),
    Kind(
        FaultKind.ANONYMOUS_VOLUME,
        WARNING,
        "keeps the anonymous volume {subject} from release 0.4.0, which no new task will mount",
        (
            "Run `hivewire stack deploy` for the commands that keep its data. If it prints none, "
            "save the data with `hivewire volume export VOLUME --from {node_id} >FILE`, or discard "
            "it: once its task has ended, run `hivewire volume rm --node {node_id} VOLUME`. VOLUME "
            "is the name after the colon"
        ),
        remedy_without_leader=AWAIT_LEADER,
    ),
    Kind(
        FaultKind.DISK_NOT_MOUNTED,
        ERROR,
        "cannot start tasks, because {subject} in its data root links to a missing directory",
        (
            "On {node}, mount the disk that it links to, or delete the link if that data is lost. "
            "Then restart the daemon"
        ),
        stops_node=True,
    ),
    Kind(
        FaultKind.BACKUP_FAILED,
        ERROR,
        "cannot write its scheduled backups",
        (
            "On {node}, create the backup-dir, make it writable or free space. If another problem "
            "names its disk, fix that one instead. The log has the error"
        ),
    ),
    Kind(
        FaultKind.PATH_NOT_MOUNTED,
        ERROR,
        "cannot use a path in its configuration, because nothing is mounted at {subject}",
        (
            "On {node}, mount the disk at {subject}. To use the path without that disk, remove the "
            "disk from /etc/fstab, and delete mount-points.json in the data root"
        ),
    ),
    Kind(
        FaultKind.DISK_READ_ONLY,
        ERROR,
        "starts no tasks, because the file system of its data root is read-only",
        (
            "Drain {node}, look for disk errors with `sudo dmesg`, then repair and remount the "
            "file system"
        ),
        stops_node=True,
    ),
    # The file systems that tasks and settings use.
    Kind(
        FaultKind.STORAGE_MISSING,
        ERROR,
        "starts no task that has its data in {subject}, because nothing is mounted there",
        (
            "On {node}, mount the disk at {subject}. Its tasks then start by themselves. To give "
            "up the data on that disk and start without it, run `sudo hivewire volume create "
            "{subject}` there"
        ),
    ),
    Kind(
        FaultKind.STORAGE_EMPTY,
        ERROR,
        "starts no task that had its data in {subject}, because those files are gone",
        (
            "On {node}, mount the original disk at {subject}. Or scale the service to 0, restore "
            "its files from a backup, and scale it up again. To give up that data and start empty, "
            "run `sudo hivewire volume create {subject}` there"
        ),
    ),
    Kind(
        FaultKind.STORAGE_HUNG,
        ERROR,
        "gets no response from the file system at {subject}",
        (
            "Restore the server or the disk behind {subject} on {node}, where `sudo dmesg` may "
            "show the cause. Its users continue once it responds. If it has lost its connection "
            "for good, mount it again"
        ),
    ),
    Kind(
        FaultKind.STORAGE_FULL,
        ERROR,
        "has run out of space or inodes in the file system at {subject}",
        "On {node}, enlarge the file system at {subject}, or free space in it",
    ),
    Kind(
        FaultKind.STORAGE_READ_ONLY,
        ERROR,
        "cannot write to the file system at {subject}, which is read-only",
        (
            "On {node}, look for disk errors with `sudo dmesg`. Then stop the users of {subject}, "
            "repair it and mount it again. If a service only reads it, make its mount read-only"
        ),
    ),
    # The node's identity.
    Kind(
        FaultKind.NODE_CLONED,
        ERROR,
        "has a clone, which was refused and starts nothing (original/clone: {subject})",
        "Shut the clone down, or run `sudo hivewire swarm leave --force` on it and join it again",
    ),
    Kind(
        FaultKind.HOST_IS_COPY,
        ERROR,
        "is a clone of the host at {subject}, so it starts nothing",
        (
            "Run `sudo hivewire swarm leave --force` on the clone, and join as a new node. If the "
            "other host is gone for good, run `sudo hivewire node accept-host` on the clone instead"
        ),
        stops_node=True,
    ),
    Kind(
        FaultKind.HOST_CHANGED,
        ERROR,
        "last ran on another machine at {subject}, so this may be a clone, and starts nothing",
        (
            "If that machine is gone for good, run `sudo hivewire node accept-host` on {node}. "
            "Otherwise run `sudo hivewire swarm leave --force` there, and join as a new node"
        ),
        stops_node=True,
    ),
    # The node's addresses and membership.
    Kind(
        FaultKind.MANAGER_LOCKED,
        ERROR,
        "is a locked manager, so it does not vote and starts no tasks",
        (
            "Run `sudo hivewire swarm unlock` on {node} with the key that you saved. While the "
            "other managers have a quorum, `hivewire swarm unlock-key` on one of them prints it"
        ),
        stops_node=True,
    ),
)
