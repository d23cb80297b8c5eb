"""Failure detection (SWIM with Lifeguard) and replication of signed records between nodes.

The managers distribute the member list, including each node's public keys. Each pair of nodes
encrypts its packets with its own key. A report about a member never changes the member's state; it
only makes the receiver contact that member. Keys and values of records are opaque: this package has
no concept of services or networks.

Terms:
    incarnation: A random number that identifies one run of a node's daemon. Unlike in SWIM,
        incarnations are not ordered; a handshake establishes the current one.
    live: In state ALIVE or SUSPECT.
    scope: A named group of records, usually one network. A node attaches to a scope to publish and
        receive its records.
    log: The records that one node, the owner, has published in one scope.
    head: The owner's signed summary of a complete log at one version.
    relay: A member that forwards an indirect probe or a handshake.

An incoming update is received by `transport` and `protocol`, decrypted by `keys`, decoded by
`packets`, verified by `replication.validation` and `signatures`, and stored by `scopes` and
`record_log`. It is then queued by `replication.dissemination` and `queues`, and packed into
outgoing datagrams by `outbox`.

Start reading with `protocol`, then `members`, `handshake` and `swim`, then `record_log`, `scopes`
and `replication`. `tests/simulation/protocols/testdata` has annotated packet traces. Only
`transport`, `connections` and `peer` perform I/O.
"""
