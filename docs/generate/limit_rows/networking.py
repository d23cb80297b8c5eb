"""The limits and timers of networks and policies."""

from cluster.agent.endpoints import gossip_watcher, path_monitor, start_delays
from cluster.agent.plan import failures, port_conflicts
from cluster.agent.tasks import dns_watch
from cluster.api.diagnose import case as diagnosis
from cluster.api.flows import summary
from cluster.model import templates
from cluster.node.member import address_hook
from cluster.state import released_vips
from dataplane import egress, flows, port_ranges
from dataplane.dns import egress as dns_egress
from dataplane.dns import forwarder, history, zone
from dataplane.floating import driver as floating_driver
from dataplane.floating import election
from dataplane.kernel import driver, repairs
from dataplane.kernel.rules import egress_rules, flow_rules, offload_rules
from docs.generate.limit_rows import Sections, duration

SECTIONS: Sections = {
    "Networks and DNS": [
        ("TTL of a VIP", duration(zone.VIP_TTL_S)),
        ("TTL of a task's address", duration(zone.TASK_TTL_S)),
        (
            "Time in which nothing else gets a released VIP",
            duration(released_vips.QUARANTINE_S),
            "It is kept longer while such VIPs are at most half of the network's free addresses.",
        ),
        ("Released VIPs that a cluster keeps", released_vips.RELEASED_VIPS_MAX),
        ("Slots whose hostnames are reserved without a task", templates.SLOT_HOSTNAMES_MAX),
        (
            "Wait of a stack's first tasks for its other services",
            duration(start_delays.DELAY_S_MAX),
            f"It ends once no service has been added for {duration(start_delays.QUIET_S)}.",
        ),
        (
            "Wait of a node's first task on a network for the other nodes' endpoints",
            duration(gossip_watcher.JOIN_S_MAX),
            f"{duration(gossip_watcher.JOIN_S)} if no other node is known to use the network.",
        ),
        ("Wait for a resolver before the next one is asked", duration(forwarder.STAGGER_S)),
        ("Time until a change of the host's `resolv.conf` applies", duration(dns_watch.INTERVAL_S)),
        (
            "Time until a node serves a port that a host program has freed",
            duration(port_conflicts.FREE_AFTER_S),
        ),
        (
            "Replicas that `network diagnose` connects to",
            diagnosis.REPLICAS_MAX,
            "It skips further ones.",
        ),
        (
            "Interval of a tunnel's probes",
            duration(path_monitor.ROUND_S),
            (
                f"It grows with more than {path_monitor.PATHS_PER_ROUND_MIN} tunnels, to "
                f"{duration(path_monitor.ROUND_S * path_monitor.ROUNDS_PER_CYCLE)} with "
                f"{path_monitor.PATHS_PER_ROUND_MAX * path_monitor.ROUNDS_PER_CYCLE}. After a "
                f"missed probe, it is {duration(path_monitor.DOUBTFUL_ROUND_S)}."
            ),
        ),
        (
            "Missed probes in a row until a tunnel is broken",
            path_monitor.MISSES,
            f"It is used again after {path_monitor.REPLIES} replies.",
        ),
        ("Fewest ports of a long range", port_ranges.RANGE_PORTS_MIN),
        (
            "Devices in a node's flowtable",
            offload_rules.DEVICES_MAX,
            "Further tasks use the regular path.",
        ),
        (
            "Time until an unnoticed change to a node's network is repaired",
            duration(driver.REREAD_S + failures.REAPPLY_AFTER_S),
            (
                "This concerns most sysctls, and takes longer in the tasks of a busy node. Rules, "
                "devices and routes are repaired at once."
            ),
        ),
    ],
    "Floating addresses": [
        (
            "Silence of the holder until another node takes over",
            duration(election.SILENCE_S + election.PROBES * election.STEP_S),
            f"Each standby that fails to do so adds {duration(election.RANK_DELAY_S)}.",
        ),
        (
            "Time for which the kernel keeps an address without the daemon",
            duration(election.LEASE_S),
            f"{duration(election.SOLE_LEASE_S)} if no other node can take over.",
        ),
        (
            "Wait after another machine has stopped responding to an address",
            duration(election.FOREIGN_HOLD_S),
            f"Only if it had responded for more than {duration(election.SOLE_LEASE_S)}.",
        ),
        ("Run of an address hook", duration(address_hook.TIMEOUT_S), "It is then retried."),
        (
            "Time for which the former holder still serves an address with a hook",
            f"At least {duration(floating_driver.LINGER_S)}",
        ),
    ],
    "Policies and flow records": [
        ("Entries in `hivewire.egress`", egress.DESTINATIONS_MAX),
        (
            "Time for which a lookup opens an address",
            duration(egress.GRANT_TIMEOUT_S),
            f"Each packet extends it to {duration(egress_rules.USED_TIMEOUT_S)}.",
        ),
        ("TTL of an answer under an egress policy", f"At most {duration(dns_egress.TTL_S_MAX)}"),
        (
            "Addresses that a task's lookups keep open",
            egress_rules.GRANTS_MAX,
            f"{dns_egress.REPEATED_GRANTS_MAX:,} are opened again when its rules are rewritten.",
        ),
        (
            "Time after a change in which denied outbound connections may hang",
            duration(egress_rules.SETTLE_S),
            f"Each further changed task on the node adds {duration(egress_rules.SETTLE_EACH_S)}.",
        ),
        (
            "Wait of a new task until access policies know it",
            duration(start_delays.START_WAIT_S_MAX),
        ),
        (
            "Time between repairs of a task that keeps changing its rules",
            duration(repairs.INTERVAL_S),
        ),
        ("Life of a flow record after its last connection", duration(flows.TIMEOUT_S)),
        (
            "Flow records of a task",
            flow_rules.ELEMENTS_MAX,
            "Accepted, refused and outbound ones count separately, and so do IPv4 and IPv6.",
        ),
        ("Addresses whose names a task's records know", history.RESOLVED_MAX),
        ("Ports of one destination that count as a port scan", summary.SCAN_PORTS_MIN),
    ],
}
