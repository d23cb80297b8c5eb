"""The cluster's certificate authority (CA), join tokens and TLS contexts.

A node is identified by its certificate, never by its address. CN is the node ID, OU the role and O
the cluster ID.

Modules:
    authority: The cluster CA, which validates join tokens and issues node certificates on any
        manager.
    certificates: Creates, parses and verifies X.509 certificates with ECDSA P-256 keys.
    errors: Certificate exceptions, importable without loading `cryptography`.
    files: Stores a node's `ca.crt`, `node.crt` and `node.key` on disk, similar to SwarmKit.
    renewal: Renews a node's certificate before it expires.
    rotation: Generates or validates the new root CA for a CA rotation.
    tls: Creates TLS 1.3 contexts, and reads a peer's identity from its certificate.
    tokens: Join tokens in Swarm's format: `SWMTKN-1-<digest of the root CA>-<secret>`.
    unlock_keys: Unlock keys: `SWMKEY-1-<key>`, in Swarm's format.
    users: Creates the TLS server context for the TCP port on which users reach the API.
"""
