"""The results of the checks of `hivewire doctor`, each of which is a kind of problem (pure).

`doctor` lists a result under the name of its check. Where the text is `{finding}`, the component
that knows the kernel feature or the firewall words the result and its remedy, because the daemon
prints the same words when it starts or joins.
"""

from dataclasses import replace

from cluster.model.daemon_remedies import START_DAEMON, change_setting
from cluster.model.faults import FaultKind
from cluster.model.node import Severity
from cluster.model.problems.kind import ERROR, OK, WARNING, Cause, Kind
from cluster.model.problems.nodes import NO_LEADER, NO_MANAGER
from cluster.model.problems.reported import NAT_BLOCKED

BREAKS_LINKS = (
    FaultKind.DATA_PLANE_FAILED, FaultKind.NODE_CLONED, FaultKind.HOST_IS_COPY,
    FaultKind.HOST_CHANGED, FaultKind.IDENTITY_DAMAGED, FaultKind.RAFT_DAMAGED,
    FaultKind.MANAGER_LOCKED, "daemon-stopped", "needs-encryption",
)  # fmt: skip
"""The kinds with which a node fails all checks of its links, in both directions."""
BROKEN_NODE = Cause((*BREAKS_LINKS, "node-down"))
_OF_LINKS = (NO_LEADER, NO_MANAGER, BROKEN_NODE)
"""The causes of a check that probes one port of another node, and can only suspect a firewall."""
_SET_NTP = "`timedatectl set-ntp true` as root, or install chrony"
_CLOCK_SKEW = "its clock is {skew_s} s {direction} this node's"
_FIX_CLOCK = f"On the host with the wrong time, run {_SET_NTP}"
_ADD_HOST = "If a service needs one, run `hivewire service update --host-add NAME:ADDRESS SERVICE`"
_RAISE_LIMIT = "A full table drops packets. As root on the host: `sysctl -w {settings}`"


def _check(name: str, *results: Kind, causes: tuple[Cause, ...] = ()) -> list[Kind]:
    """Return the results of one check. `causes` can explain each of its failures."""
    return [
        replace(kind, check=name, causes=() if kind.severity is OK else causes) for kind in results
    ]


def _resource_check(name: str, severity: Severity, remedy: str) -> list[Kind]:
    return _check(
        name,
        Kind(f"{name}-ok", OK, "{usage}"),
        Kind(f"{name}-low", severity, "{condition}: {usage}", remedy),
        Kind(
            f"{name}-recovering",
            WARNING,
            "{condition} remains set until usage drops further: {usage}",
        ),
    )


def _port_in_use(role: str, alternative: str) -> Kind:
    text = "port {port}/{protocol} is in use by {program}"
    return Kind(f"{role}-port-in-use", ERROR, text, f"stop that program, or {alternative}")


def _allow(protocol: str) -> str:
    """Return advice on opening `{port}`. `{iptables}` is the program for the address family."""
    return (
        f"allow {{port}}/{protocol} in the firewall, for example with `sudo {{iptables}} -I INPUT "
        f"-p {protocol} --dport {{port}} -j ACCEPT` or `sudo ufw allow {{port}}/{protocol}`"
    )


CHECK_KINDS = (
    # The host.
    *_check(
        "kernel",
        Kind("kernel-ok", OK, "all required features are available"),
        Kind(
            "kernel-unsuitable",
            ERROR,
            "{finding}",
            summary="a required kernel feature or program is missing",
        ),
        Kind(
            "kernel-degraded",
            WARNING,
            "{finding}",
            summary="an optional kernel feature is missing",
        ),
    ),
    *_check(
        "firewall",
        Kind("firewall-ok", OK, "no rule drops forwarded task traffic"),
        Kind(
            "firewall-unknown",
            OK,
            "its input rules apply to published ports, but which they deny is unknown: {error}",
        ),
        Kind(
            "firewall-conflict",
            ERROR,
            "{finding}",
            summary="a rule of the host's firewall or of Tailscale drops task traffic",
        ),
        Kind(
            "forward-rules-drop",
            WARNING,
            "the firewall's forward rules drop {connections} on {device}",
            (
                "If that is intended, set the service label hivewire.port.PORT.from or "
                "hivewire.egress. Otherwise, exempt the interfaces hv* and vx-ing, also in your "
                "saved rules. This command exempts them from all rules in DOCKER-USER, if the drop "
                "is there. As root: {command}"
            ),
        ),
    ),
    *_check(
        "images",
        Kind("images-ok", OK, "this host can run container images"),
        Kind(
            "program-missing",
            WARNING,
            "{finding}",
            summary="a program that containers need is missing",
        ),
    ),
    *_check(
        "encryption",
        Kind("kernel-wireguard", OK, "encrypted networks use kernel WireGuard"),
        Kind(
            "userspace-wireguard",
            WARNING,
            "encrypted networks use userspace WireGuard, which is much slower than the kernel's",
            (
                "For more throughput, boot a kernel with WireGuard, such as that of Debian, Ubuntu "
                "or Fedora"
            ),
        ),
        Kind(
            "no-wireguard",
            WARNING,
            (
                "encrypted networks are unavailable: the daemon can use neither kernel WireGuard "
                "nor /dev/net/tun"
            ),
            (
                "Run `modprobe tun` as root, let the daemon's user read and write /dev/net/tun, "
                "and restart the daemon"
            ),
        ),
    ),
    *_check(
        "limits",
        Kind("limits-ok", OK, "memory and CPU limits are supported"),
        Kind(
            "no-cgroups",
            WARNING,
            "memory and CPU limits are not enforced: the daemon cannot create cgroups",
            (
                "Restart it as root, with write access to /sys/fs/cgroup and its cpu and memory "
                "controllers"
            ),
        ),
    ),
    *_check(
        "apparmor",
        Kind("apparmor-ok", OK, "tasks run under the AppArmor profile hivewire-default"),
        Kind(
            "apparmor-unavailable",
            WARNING,
            "AppArmor is enabled, but tasks run without their profile: {finding}",
        ),
        Kind(
            "apparmor-parser-failed",
            ERROR,
            "tasks need their AppArmor profile to start, and it cannot be loaded: {finding}",
        ),
        Kind(
            "tasks-unconfined",
            WARNING,
            (
                "tasks run without their AppArmor profile, because they are older than it or it "
                "was unloaded: {tasks}"
            ),
            "Restart each, for example with `hivewire service update --force SERVICE`",
        ),
    ),
    *_check(
        "clock",
        Kind("clock-synchronized", OK, "synchronized"),
        Kind("clocks-agree", OK, "clocks are in sync"),
        Kind(
            "clock-unsynchronized",
            WARNING,
            "not synchronized; clock skew makes certificate validation fail",
            f"Run {_SET_NTP}",
        ),
        Kind("clock-skewed", WARNING, _CLOCK_SKEW, _FIX_CLOCK),
        Kind("clock-wrong", ERROR, _CLOCK_SKEW, _FIX_CLOCK),
    ),
    *_check(
        "ports",
        Kind("ports-free", OK, "no other program uses {ports}"),
        Kind("ports-unknown", WARNING, "failed to list listening ports: {error}"),
        _port_in_use("control", "pass --listen-addr 0.0.0.0:PORT to `swarm init` or `swarm join`"),
        _port_in_use("gossip", change_setting("gossip-port = PORT")),
        _port_in_use("vxlan", "pass --data-path-port PORT to `swarm init`"),
        _port_in_use("wireguard", "pass --encrypted-path-port PORT to `swarm init`"),
    ),
    *_resource_check(
        "disk",
        ERROR,
        (
            "New replicas are not scheduled here. Free space in the data root. On that host, `sudo "
            "hivewire image ls` lists the images, and `sudo hivewire image prune --all` deletes "
            "the unused ones"
        ),
    ),
    *_resource_check(
        "memory",
        WARNING,
        (
            "The kernel kills a task when none is left. Add memory, move a service to another "
            "node, or limit one with `hivewire service update --limit-memory SIZE SERVICE`"
        ),
    ),
    *_resource_check("conntrack", WARNING, _RAISE_LIMIT),
    *_resource_check("neighbors", WARNING, _RAISE_LIMIT),
    # The network as tasks see it.
    *_check(
        "names",
        Kind(
            "hosts-file-unused",
            OK,
            "tasks do not read the host's /etc/hosts, which has names such as {names}",
            _ADD_HOST,
        ),
        Kind(
            "mdns-unused", OK, "tasks do not use the host's mDNS module for .local names", _ADD_HOST
        ),
        Kind(
            "resolvers-mixed",
            OK,
            "tasks get another resolver's answer while {resolver} is slow",
            "If the answers differ, list only resolvers that agree in /etc/resolv.conf",
        ),
    ),
    *_check(
        "routing",
        Kind(
            "routing-differs",
            WARNING,
            "{finding}",
            summary="the host routes the traffic of tasks differently from its own",
        ),
    ),
    *_check(
        "policy",
        Kind(
            "policy-forgeable",
            WARNING,
            "{finding}",
            summary="a network is not encrypted, so forged packets can bypass a restriction",
        ),
    ),
    # The node's membership.
    *_check(
        "cluster",
        Kind(
            "daemon-not-running",
            ERROR,
            "this host is a cluster member, but its daemon is not running",
            START_DAEMON,
        ),
    ),
    *_check(
        "scope",
        Kind(
            "partial-view",
            OK,
            "this node knows only its own problems and which nodes are down",
            "run `hivewire doctor` on a manager for the whole cluster",
        ),
    ),
    *_check(
        "managers",
        Kind("session-open", OK, "connected to a manager"),
        Kind("session-opening", OK, "connecting to a manager"),
        Kind(
            "no-session",
            ERROR,
            "not connected to any manager; existing tasks keep running: {error}",
            (
                "Start or reconnect the managers. If their addresses have changed, run `sudo "
                "hivewire swarm join ADDRESS` on this node with a new one. If `hivewire node ls` "
                "on a manager no longer lists this node, run `sudo hivewire swarm leave --force` "
                "here, and join again"
            ),
        ),
        causes=(NO_LEADER,),
    ),
    # The links to other nodes.
    *_check(
        "managers",
        Kind(
            "control-port-silent",
            ERROR,
            "{error}",
            f"On that host, {START_DAEMON}, and {_allow('tcp')}",
            summary="a manager does not respond at its control port",
        ),
        causes=(*_OF_LINKS, Cause(("gossip",))),
    ),
    *_check(
        "gossip",
        Kind("gossip-alive", OK, "alive"),
        Kind("gossip-responds", OK, "responds in {round_trip_ms} ms"),
        Kind("gossip-suspect", WARNING, "has not responded to gossip for several seconds"),
        Kind(
            "gossip-silent",
            ERROR,
            "does not respond to gossip",
            f"Start that host, or {START_DAEMON} there. On both hosts, {_allow('udp')}",
        ),
        Kind(
            "gossip-relayed",
            ERROR,
            "responds to other nodes, but not directly to this one",
            f"On both hosts, {_allow('udp')}",
        ),
        Kind(
            "gossip-tcp-closed",
            ERROR,
            "gossip port does not accept TCP connections",
            f"Check that its host is running. On that host, {_allow('tcp')}",
        ),
        Kind("gossip-behind-nat", ERROR, f"this node {NAT_BLOCKED.text}", NAT_BLOCKED.remedy),
        causes=_OF_LINKS,
    ),
    *_check(
        "data",
        Kind("path-mtu-ok", OK, "packets of {mtu} bytes pass"),
        Kind(
            "path-mtu-low",
            ERROR,
            "path MTU is {mtu} instead of {required}, so large packets are fragmented or lost",
            "On both hosts, lower the interface's MTU as root: `ip link set {device} mtu {mtu}`",
        ),
        Kind(
            "vxlan-silent",
            ERROR,
            (
                "no reply through the VXLAN tunnel, so overlay networks and published ports cannot "
                "reach this node"
            ),
            (
                f"Check that its host is running. On both hosts, {_allow('udp')}, and allow ICMP "
                "echo. `sudo hivewire doctor` on that host may identify the rule that drops the "
                "packets"
            ),
        ),
        causes=_OF_LINKS,
    ),
    *_check(
        "encryption",
        Kind("tunnel-up", OK, "WireGuard tunnel is up"),
        Kind(
            "no-handshake",
            ERROR,
            "WireGuard handshake with node {node} {outcome}, so encrypted networks cannot reach it",
            f"On both hosts, {_allow('udp')}",
            summary="the WireGuard handshake with a node never succeeded, or has expired",
        ),
        causes=_OF_LINKS,
    ),
    # One line for all checks that another node has passed, before and after its path is measured.
    *_check("link", Kind("link-ok", OK, "{results}")),
    *_check("path", Kind("path-ok", OK, "{results}")),
)
