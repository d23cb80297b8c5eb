"""TLS connections between managers.

Modules:
    connections: The two ends of a session between managers: asyncio protocols over TLS.
    identity: Reads a manager's identity from the certificate of its TLS connection.
    transport: The mesh of sessions between managers, and who may have one.
"""
