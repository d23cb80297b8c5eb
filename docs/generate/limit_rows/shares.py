"""The limits and timers of resources that tasks and strangers share."""

from cluster.agent.tasks import files
from cluster.aio import request_shares
from cluster.control import liveness, reaper
from cluster.dispatch import admission
from cluster.dispatch.sessions import write_budget
from cluster.formats.images import layout, manifest, tar_file
from cluster.images import store, unpack
from cluster.model import secret_config, task
from cluster.node.metrics import agent, manager
from cluster.runtime.shim import log_format, log_forwarder, users
from dataplane.dns import forwarder, listener
from dataplane.haproxy import config
from dataplane.proxy import acceptor, proxy, relay
from docs.generate.limit_rows import Sections, duration, size

_LARGEST_LOSES = "The largest holder loses its oldest."

SECTIONS: Sections = {
    "Fair shares": [
        ("Forwarded DNS queries of a node", forwarder.EXCHANGES_MAX, _LARGEST_LOSES),
        ("DNS connections of a task over TCP", listener.TCP_CLIENTS_MAX, "Further ones wait."),
        ("Connections of the proxy", proxy.CLIENTS_MAX, _LARGEST_LOSES),
        ("UDP flows of the proxy", proxy.FLOWS_MAX, _LARGEST_LOSES),
        ("Buffers of the proxy", size(relay.HELD_BYTES_MAX), _LARGEST_LOSES),
        ("Concurrent TLS handshakes of a client", acceptor.ADDRESS_HANDSHAKES_MAX),
        (
            "Open HTTP/2 requests of a client in HAProxy",
            config.CLIENT_REQUESTS_MAX,
            f"Only while the service has {config.BUSY_REQUESTS:,}.",
        ),
        (
            "Daemon time of a worker, read-only user or address",
            f"{request_shares.CPU_SHARE:.0%}",
            "Further requests wait.",
        ),
        (
            "Joins from one address at once",
            admission.JOINS_PER_ADDRESS,
            f"Then one in {duration(1 / admission.JOINS_PER_ADDRESS_S)}.",
        ),
        (
            "Time for a new worker to open its first session",
            duration(liveness.UNCONNECTED_S),
            "It is then deleted, and may join again.",
        ),
        (
            "Raft writes that a node causes",
            f"{size(write_budget.BYTES_PER_S)}/s",
            f"After a burst of {size(write_budget.BURST_BYTES)}, further ones wait.",
        ),
    ],
    "Untrusted images": [
        ("Size of a manifest, index or configuration", size(manifest.MANIFEST_BYTES_MAX)),
        ("JSON values in one of them", manifest.VALUES_MAX),
        ("Indexes searched for an image's manifest, nested ones included", manifest.INDEXES_MAX),
        ("Labels, variables or arguments of an image", manifest.ITEMS_MAX),
        ("Size of an image's labels", size(manifest.LABELS_BYTES_MAX)),
        ("Size of an image's variables and commands", size(manifest.PROCESS_BYTES_MAX)),
        ("Exposed ports of an image", manifest.PORTS_MAX),
        ("Volumes of an image", manifest.VOLUMES_MAX),
        ("History entries of an image", manifest.HISTORY_MAX),
        (
            "Shortest interval of an image's health check",
            duration(manifest.INTERVAL_S_MIN),
            "A shorter one is raised.",
        ),
        ("Entries of a layer", unpack.ENTRIES_MAX),
        ("Entries of an image archive", tar_file.ENTRIES_MAX),
        ("Images or tags of an archive", layout.IMAGES_MAX),
        ("Concurrent pulls on a node", store.PULLS_MAX, "Further ones wait."),
        ("Size of `/etc/passwd` or `/etc/group`", size(users.FILE_BYTES_MAX)),
        ("Groups of a task's user", users.GROUPS_MAX),
    ],
    "Logs and secrets of tasks": [
        (
            "Size of a task's log file",
            size(log_format.FILE_BYTES_MAX),
            "A task keeps two. `max-size` and `max-file` change the total.",
        ),
        ("Least time for which a failure's log is kept", duration(reaper.FAILURE_KEPT_S)),
        ("Run after which a failure begins a new crash loop", duration(task.STABLE_RUN_S)),
        (
            "Queue of a task for journald or syslog",
            size(2 * log_forwarder.QUEUE_BYTES_MAX),
            "On a rootless node, twice `net.core.wmem_max`. Further lines are not forwarded.",
        ),
        (
            "Size of a syslog message",
            size(log_forwarder.SYSLOG_BYTES_MAX),
            "Longer lines are split. A TCP receiver must accept this size.",
        ),
        ("Size of the secrets and configs of a task", size(files.TASK_FILES_BYTES_MAX)),
        ("Retired values that a secret remembers", secret_config.RETIRED_VALUES_MAX),
    ],
    "Metrics": [
        ("WireGuard peers with their own series on a node", agent.NODES_MAX),
        ("Networks with their own series on a manager", manager.NETWORKS_MAX),
    ],
}
