"""Control loops for certificates and signing keys (pure).

Modules:
    acme_certificates: Decides which certificates the cluster orders, renews, retries and forgets
        (pure).
    allocation_key: Makes the key pair that signs endpoint records, where a cluster has none (pure).
    ca_rotation: Replaces the cluster's root certificate (pure).
    tls_nodes: Selects the nodes that terminate TLS, and therefore receive the sites' private keys
        (pure).
"""
