"""The client of the OCI distribution API, which runs in a sandbox because registries are untrusted.

    daemon: `cluster.images.registry` ── `messages` ──► `sandbox`: `client` ── `transport` ──► HTTP

The daemon reads the host's settings (`host_settings`), and decides what to request. It verifies
everything that the client returns.
"""
