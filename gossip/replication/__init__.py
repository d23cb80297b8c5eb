"""Record replication by immediate broadcast and periodic anti-entropy (pure).

Modules:
    anti_entropy: Anti-entropy: two nodes compare their logs of a scope and exchange the differences
        (pure).
    digests: Builds the digest entries, bucket hashes and deltas that anti-entropy exchanges (pure).
    dissemination: Broadcasts new updates to a few random peers per round, at increasing intervals
        (pure).
    transfer: Sends a peer its missing records, in a few datagrams or over a TLS stream (pure).
    validation: Verifies the signatures of received records and merges them into the logs (pure).
"""
