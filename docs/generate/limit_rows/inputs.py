"""The limits on requests and files. Give a new one a trial in `tests/support/limit_trials.py`."""

from cluster.aio import request_shares
from cluster.api import tcp_port
from cluster.api.admission import capacity, unusable_values
from cluster.api.engine import archives, execs, image_transfers
from cluster.api.http import connection_quota, request
from cluster.client.compose import interpolation, project, reader
from cluster.client.stack.storage import local_sources
from cluster.control import admission, constraints
from cluster.control.ipam import allocator
from cluster.control.scheduler import filters
from cluster.control.standalone import containers, networks
from cluster.dispatch import connections, node_objects
from cluster.endpoint_records import records
from cluster.formats import local_cluster, user_file
from cluster.formats.engine_api import node_network, service_spec
from cluster.formats.images import layer_archive, manifest
from cluster.formats.releases import release
from cluster.model import cluster, labels, secret_config, standalone
from cluster.model.stack import names
from cluster.model.syntax import devices
from cluster.runtime.shim import console
from cluster.store import proposer
from dataplane import listener_budget, port_ranges
from docs.generate.limit_rows import Sections, size

SECTIONS: Sections = {
    "Services": [
        ("Replicas of a service", service_spec.REPLICAS_MAX),
        (
            "Replicas and VIPs on a network",
            "Its addresses",
            "A default /24 has 253. Jobs and `start-first` updates wait for a free address.",
        ),
        ("Tasks on a node", filters.TASKS_PER_NODE_MAX, "Further tasks stay pending."),
        ("Characters in a service's name", names.NAME_LENGTH_MAX),
        ("Aliases of a service on a network", records.ALIASES_MAX),
        (
            "Bytes of an argument, or of a variable with its name",
            unusable_values.ARGUMENT_BYTES_MAX,
        ),
        ("DNS servers", node_network.RESOLVERS_MAX),
        ("Devices", devices.DEVICES_MAX),
        ("Hostnames of a service", labels.HOSTNAMES_MAX),
        ("Names in `hivewire.allow`", labels.ALLOWED_NAMES_MAX),
        (
            "Size of a service in the cluster state",
            size(proposer.COMMAND_BYTES_MAX),
            "Labels and variables count twice. An update also contains the previous spec.",
        ),
    ],
    "Published ports": [
        (
            "Ports of a service",
            capacity.PORT_ENTRIES_MAX,
            (
                f"A range of {port_ranges.RANGE_PORTS_MIN} or more counts as one if it has the "
                "same numbers inside the container, as in `49152-65535:49152-65535/udp`."
            ),
        ),
        (
            "Ports in a service's ingress ranges, times its replicas",
            capacity.RANGE_BACKENDS_MAX,
            "Ranges in host mode do not count.",
        ),
        (
            "Relayed ports of a node, or of a local cluster's host",
            f"{listener_budget.FILES_SHARE:.1%} of the hard open file limit",
            (
                "A port takes one file for IPv6 clients, another on a rootless node, and one per "
                "node at a local cluster's host. A range that does not fit is reported, and not "
                "relayed."
            ),
        ),
        (
            "Relayed ports among a host's ephemeral ports",
            f"{listener_budget.EPHEMERAL_SHARE:.0%}",
            "Per protocol, of `net.ipv4.ip_local_port_range`.",
        ),
        ("Ports without a published number, per protocol", len(allocator.DYNAMIC_PORTS)),
        ("Host addresses of a port", labels.PORT_ADDRESSES_MAX),
        ("Allowed sources of a port", labels.PORT_SOURCES_MAX),
        ("Ports of a container", standalone.CONTAINER_PORTS_MAX, "Use a service for more."),
        ("Ports of all containers on a node", containers.NODE_PORTS_MAX),
        ("Ports of a guest", standalone.GUEST_PORTS_MAX),
    ],
    "Secrets and configs": [
        ("Size of a secret", f"Less than {size(secret_config.SECRET_BYTES_MAX)}"),
        ("Size of a config", f"Less than {size(secret_config.CONFIG_BYTES_MAX)}"),
        ("Size of all secrets and configs", size(secret_config.FILES_BYTES_MAX)),
    ],
    "Compose projects": [
        ("Size of a Compose file or a variable file", size(user_file.FILE_BYTES_MAX)),
        ("Values in a Compose file", reader.NODES_MAX, "Each use of an alias counts."),
        ("Nesting of values", reader.DEPTH_MAX),
        ("Characters that variables add", interpolation.EXPANSION_CHARS_MAX),
        ("Nesting of default values", interpolation.DEPTH_MAX),
        ("Included projects", project.INCLUDES_MAX),
        ("Nesting of `include`", project.INCLUDE_DEPTH_MAX),
        ("Entries in a shipped directory", local_sources.ENTRIES_MAX),
        ("Size of a shipped directory", size(local_sources.DIRECTORY_BYTES_MAX)),
        ("Stored releases of a stack", release.RELEASES_MAX, "The oldest is deleted."),
    ],
    "Containers and images": [
        ("Containers and guests on a node", containers.CONTAINERS_MAX),
        ("Networks of a container", networks.NETWORKS_MAX),
        ("Clients that are attached to a container", console.CLIENTS_MAX),
        ("Layers of an image", manifest.LAYERS_MAX),
        ("Size of a layer", size(layer_archive.LAYER_BYTES_MAX)),
    ],
    "Cluster": [
        ("Nodes", node_objects.INDEX_MAX),
        ("Nodes of a local cluster", local_cluster.NODES_MAX),
        ("Users", cluster.USERS_MAX),
        ("Floating addresses", cluster.FLOATING_ADDRESSES_MAX),
        ("Subnets of a network", admission.SUBNETS_MAX),
        ("Auxiliary addresses of a network", admission.AUX_ADDRESSES_MAX),
        ("Constraints that select trusted nodes", constraints.CONSTRAINTS_MAX),
        ("Size of a backup", size(user_file.BACKUP_BYTES_MAX)),
    ],
    "API": [
        (
            "Connections on the Unix socket, and on the TCP port",
            connection_quota.CONNECTIONS_MAX,
            (
                "One process or administrator may have seven eighths. A further connection gets "
                "status 503, and none is closed. Below an open file limit of 65,536, the limit is "
                "proportionally lower."
            ),
        ),
        ("Connections of all read-only users", tcp_port.READERS_CONNECTIONS_MAX),
        ("Connections of one read-only user", tcp_port.READER_CONNECTIONS_MAX),
        ("Concurrent requests of a read-only user", request_shares.REQUESTS_MAX),
        ("Size of a request body", size(request.BODY_BYTES_MAX)),
        ("Running exec processes on a node", execs.EXECS_MAX),
        ("Commands that a manager forwards to one node at once", connections.NODE_DIAL_BACKS_MAX),
        ("Concurrent `cp` commands on a node", archives.COPIES_MAX),
        ("Concurrent image transfers on a node", image_transfers.TRANSFERS_MAX),
    ],
}
