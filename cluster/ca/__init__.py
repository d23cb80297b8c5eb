"""The cluster's certificate authority (CA), join tokens and TLS contexts.

A node is identified by its certificate, never by its address. CN is the node ID, OU the role and O
the cluster ID.

Modules:
    authority: Issues certificates to nodes: the cluster's CA, as any manager has it.
    certificates: Making, reading and checking certificates: ECDSA P-256 throughout.
    errors: Errors of certificates; importing this loads no cryptography.
    files: A node's certificate, key and CA on disk: `ca.crt`, `node.crt`, `node.key`, after Swarm.
    renewal: Renews a node's certificate before it expires.
    rotation: The root that is to replace a cluster's: made anew, or somebody's own.
    tls: Makes TLS 1.3 contexts, and reads the peer's identity from its certificate.
    tokens: Join tokens: `SWMTKN-1-<digest of the root CA>-<secret>`, in Swarm's format.
    unlock_keys: Unlock keys: `SWMKEY-1-<key>`, in Swarm's format.
    users: Certificates of the API's TCP port: for its users, and for the managers that serve them.
"""
