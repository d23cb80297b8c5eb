"""Control loops for certificates and signing keys (pure).

Modules:
    acme_certificates: Decides which ACME certificates to order, renew, retry and delete (pure).
    allocation_key: Generates the key pair that signs endpoint records if the cluster has none
        (pure).
    ca_rotation: Rotates the cluster's root CA (pure).
    guest_key: Derives the private keys of the cluster's ends of guests' WireGuard tunnels (pure).
    tls_nodes: Selects the nodes that terminate TLS, and therefore receive HTTPS private keys
        (pure).
"""
