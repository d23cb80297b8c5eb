"""Who is up, and the records that nodes share: SWIM, Lifeguard and signed logs.

The managers list the members with their public keys. Two nodes seal what they send each other with
a key of their own. What others say of a member only makes a node ask the member itself. This room
moves opaque names and values; it knows nothing of services or networks.

An update on its way: a datagram comes to `transport` and `protocol`, `keys` opens it, `packets`
reads it, `validation` checks it by `signatures`, `scopes` and `logs` keep it, `dissemination` and
`queues` pass it on, and `outbox` packs it for the next nodes.

Read first: `protocol` (what its caller must do), `members`, `handshake`, `membership`, `probing`;
then `logs`, `scopes`, `validation`; then `anti_entropy`. `tests/sim/testdata` has recorded walks.
Only `transport`, `connections` and `peer` do I/O.

Modules:
    connections: Accepts connections by turns, and shares out how many there may be. `cluster` uses
        both, too.
    core: Tunables with the source of each default, and what all parts of one machine share (pure).
    handshake: How two nodes find out that the other is up, and in which life (pure).
    keys: Seals packets between two nodes, opens them, and signs records (pure).
    members: The managers' list of nodes, and what this node believes of each (pure).
    messages: What nodes say to each other: the values inside packets, and the room's errors (pure).
    outbox: Packs what is to be said to each member into sealed datagrams (pure).
    packets: The wire form of gossip messages: a packet's body is a msgpack array of arrays (pure).
    peer: The facade: what the rest of the program uses of this room, with `gossip.core`.
    protocol: One node's gossip without I/O: bytes, time and wishes in, bytes and events out (pure).
    queues: Queues of encoded updates that wait to ride in packets, by rank and times sent (pure).
    record_log: Logs of records, one per (scope, owner), and the rule that merges them (pure).
    replication: Replicates records by eager dissemination and anti-entropy (pure).
    report: What this node believes, holds of the tables, and has counted, for people (pure).
    scopes: Who is attached to what, and which records can be seen (pure).
    signatures: Signs this node's records and heads, and checks those of others (pure).
    simulation: The gossip of many nodes in virtual time: every fault, one seed, the same run again.
    swim: Failure detection: SWIM with the Lifeguard extensions (pure).
    timers: Time: timers, token buckets, and clocks that never go back (pure).
    transport: The asyncio shell around `Machine`: one UDP socket, one TCP listener, one timer.
    views: What the machine reports to its shell and to people: events, views and counters (pure).
"""
