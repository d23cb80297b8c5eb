"""Routes HTTP requests with the distribution's HAProxy, behind the HTTPS proxy.

The HTTPS proxy (`dataplane.ingress`) terminates TLS, and hands the connections of some hostnames to
HAProxy, which never has a private key.

Modules:
    program: Finds the distribution's HAProxy and checks its version.
    sites: The desired state of HTTP routing: hostnames, path rules and their services (pure).
    traffic: The request counters and access log entries of routed services (pure).
"""
