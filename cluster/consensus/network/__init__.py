"""TLS connections between managers.

Modules:
    connections: The asyncio protocols for the two ends of a TLS connection between managers.
    identity: Reads a manager's identity from the certificate of its TLS connection.
    transport: Maintains and authorizes the full mesh of Raft connections between managers.
"""
