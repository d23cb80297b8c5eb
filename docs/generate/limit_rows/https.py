"""The limits and timers of hostnames and certificates."""

from cluster.acme import dns_hook
from cluster.agent.plan import plan_loop
from cluster.control.certificates import acme_certificates as acme
from cluster.node.member import server_errors
from cluster.state import peers
from dataplane.haproxy import config, controller, records
from dataplane.haproxy.launcher import process as launcher
from dataplane.http_traffic import GAVE_UP_S_MIN
from dataplane.proxy import (
    acceptor,
    connections,
    connector,
    datagrams,
    http1,
    http1_responses,
    process,
    relay,
    sockets,
    standby,
    table,
    tls,
)
from dataplane.proxy.workers import scaling
from dataplane.sidecar import client, spawn
from docs.generate.limit_rows import Sections, duration, size

SECTIONS: Sections = {
    "HTTPS proxy": [
        ("ClientHello, or a request on port 80", duration(acceptor.HELLO_S_MAX)),
        ("TLS handshake", duration(acceptor.HANDSHAKE_S_MAX)),
        (
            "Concurrent TLS handshakes of a process",
            acceptor.HANDSHAKES_MAX,
            "The client with the most loses one.",
        ),
        (
            "First request or byte, and an HTTP/2 request head",
            duration(connections.FIRST_REQUEST_S_MAX),
        ),
        ("HTTP/1.1 request head, from its first byte", duration(relay.HEAD_S_MAX)),
        ("Stalled request body", duration(connections.BODY_STALL_S_MAX)),
        ("Client that accepts no data", duration(sockets.STALLED_MS_MAX / 1000)),
        (
            "Idle HTTP connection, long poll or event stream",
            duration(connections.HTTP_IDLE_S_MAX),
            "Data in either direction restarts an idle timeout, but TCP keepalives do not.",
        ),
        (
            "Idle WebSocket, HTTP/2 stream, `bytes` or `passthrough` connection",
            duration(connections.STREAM_IDLE_S_MAX),
        ),
        (
            "Idle TCP connection to a relayed port",
            duration(connections.PUBLISHED_PORT_IDLE_S_MAX),
            "The proxy relays published ports for IPv6 clients, and on rootless nodes.",
        ),
        ("Idle UDP flow to a relayed port", duration(datagrams.IDLE_S_MAX)),
        (
            "Connection to a replica",
            duration(connector.CONNECT_S_MAX),
            f"Up to {table.TRIES_MAX} replicas are tried.",
        ),
        ("Request head, and trailers", size(http1.HEAD_BYTES_MAX), "Larger ones get status 400."),
        ("Empty lines before a request", http1.EMPTY_LINES_MAX),
        ("Response head", size(http1_responses.RESPONSE_HEAD_BYTES_MAX)),
        (
            "Requests per second that are balanced within open connections",
            table.TURNS_PER_S,
            f"Per hostname and process, after a burst of {table.TURNS_BURST}.",
        ),
        (
            "Share of 5xx responses on a node that is a problem",
            f"{server_errors.ERRORS_SHARE_MIN:.0%} in {duration(server_errors.ERRORS_WINDOW_S)}",
            (
                f"There must be at least {server_errors.ERRORS_MIN}, spread over "
                f"{duration(server_errors.ERRORS_SPAN_S_MIN)}."
            ),
        ),
        ("Wait after which a client that leaves counts as 460", duration(GAVE_UP_S_MIN)),
        ("Time for which a drained node can still reach the tasks", duration(plan_loop.SETTLE_S)),
        ("Lifetime of session ticket keys", duration(tls.TICKET_KEY_S)),
        (
            "Load that adds a process",
            f"{scaling.HIGH_LOAD:.0%} for {duration(scaling.GROW_AFTER_S)}",
            f"One is retired after {duration(scaling.SHRINK_AFTER_S)} of low load.",
        ),
        (
            "Reply of the proxy or another sidecar to the daemon",
            duration(client.REPLY_TIMEOUT_S),
            (
                "Then it is restarted. One that waits for a CPU has up to "
                f"{duration(client.REPLY_TIMEOUT_S * spawn.STARVED_FACTOR_MAX)}."
            ),
        ),
        ("Connections of a proxy that an upgrade replaced", duration(process.RETIRED_S_MAX)),
        ("Relayed ports without a running proxy", standby.PORTS_MAX),
        (
            "Hostnames and paths that remember `peer=client`",
            peers.LOCATIONS_MAX,
            "The oldest unused ones are forgotten.",
        ),
    ],
    "HAProxy": [
        ("Header fields of a request", config.HEADERS_MAX),
        ("Streams of an HTTP/2 connection", 100, "This is HAProxy's default."),
        (
            "Retries of an only replica that refuses connections",
            duration((table.TRIES_MAX - 1) * connector.CONNECT_S_MAX),
        ),
        (
            "HTTP/1.1 replica that sends no data",
            duration(connections.HTTP_IDLE_S_MAX),
            "The client gets status 504.",
        ),
        ("Memory of a process", f"{launcher.MEMORY_RATIO_MAX:.0%} of the host's"),
        ("Threads", controller.THREADS_MAX, "At most half of the CPUs."),
        ("WebSockets and streams after a reload", duration(config.OLD_PROCESS_S_MAX)),
        (
            "Old processes after reloads",
            controller.OLD_PROCESSES_MAX,
            "Of the older half, the one with the fewest connections is killed.",
        ),
        (
            "Clients that a service's rate limit tracks",
            config.RATE_LIMITED_CLIENTS_MAX,
            "An IPv6 /64 is one client.",
        ),
        (
            "Access log lines of a service on a node",
            records.SERVICE_LINES_MAX,
            (
                f"A node keeps {records.LINES_MAX:,} in all, of up to "
                f"{size(records.LINE_BYTES_MAX)} each. One command shows as many as a service "
                "keeps, or that many per second with `--follow`."
            ),
        ),
    ],
    "ACME certificates": [
        (
            "Retry if the CA is unreachable or fails",
            duration(acme.RETRY_S),
            f"Doubles up to {duration(acme.RETRY_S_MAX)}.",
        ),
        (
            "Retry if it refuses an order, or validation fails",
            duration(acme.REFUSED_RETRY_S),
            (
                f"Doubles likewise. After {acme.PERSISTENT_FAILURES} failures, it is "
                f"{duration(acme.PERSISTENT_RETRY_S)}, unless the certificate would expire."
            ),
        ),
        ("First retry without a DNS record", duration(acme.UNRESOLVED_WAIT_S)),
        ("Retries of an order's refused requests", duration(acme.REFUSALS_S_MAX)),
        ("`Retry-After` of the CA", duration(acme.RETRY_AFTER_S_MAX)),
        ("Validation of an order", duration(acme.ORDER_S_MAX)),
        (
            "Run of the DNS hook",
            duration(dns_hook.TIMEOUT_S),
            f"Then it is killed. Up to {dns_hook.RUNS_MAX} run at once.",
        ),
    ],
}
