"""Routes HTTP requests with the distribution's HAProxy, behind the HTTPS proxy.

The HTTPS proxy (`dataplane.proxy`) terminates TLS, and hands the connections of some hostnames to
HAProxy, which never has a private key. See `docs/design/https.md`.
"""
