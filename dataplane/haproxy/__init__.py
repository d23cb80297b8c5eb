"""Routes HTTP requests with the distribution's HAProxy, behind the HTTPS proxy.

The HTTPS proxy (`dataplane.ingress`) terminates TLS, and hands the connections of some hostnames to
HAProxy, which never has a private key. See `docs/design/http-routing.md`.

Modules:
    client: The daemon's connection to the collector, and the handover channel that it holds.
    config: Renders HAProxy's configuration and its routing map from the sites (pure).
    controller: Keeps HAProxy and its collector running and up to date while the node has routed
        hostnames.
    descriptors: The file descriptors that an HAProxy process inherits, and that its configuration
        names (pure).
    generations: Starts, finds and stops HAProxy processes. Each reload starts a new *generation*.
    launcher: The program that confines itself and then executes HAProxy.
    messages: JSON requests and replies between the daemon and the collector (pure).
    process: Main loop of the collector, the sidecar that keeps HAProxy's request counters and
        access logs.
    program: Finds the distribution's HAProxy and checks its version.
    records: Counts and keeps the lines that HAProxy writes about finished requests (pure).
    runtime_api: Changes a running HAProxy's replicas without a reload, and reads its state.
    sites: The desired state of HTTP routing: hostnames, path rules and their services (pure).
    traffic: The request counters and access log entries of routed services (pure).
"""
