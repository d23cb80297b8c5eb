"""Who is up, and the records that nodes share: SWIM, Lifeguard and signed logs.

The managers list the members with their public keys. Two nodes seal what they send each other with
a key of their own. What others say of a member only makes a node ask the member itself. This room
moves opaque names and values; it knows nothing of services or networks.

An update on its way: a datagram comes to `transport` and `machine`, `keys` opens it, `packets`
reads it, `validation` checks it by `signatures`, `scopes` and `logs` keep it, `dissemination` and
`queues` pass it on, and `outbox` packs it for the next nodes.

Read first: `machine` (what its caller must do), `members`, `handshake`, `membership`, `probing`;
then `logs`, `scopes`, `validation`; then `anti_entropy`. `tests/sim/testdata` has recorded walks.
Only `transport`, `connections` and `peer` do I/O.

Modules:
    anti_entropy: compares what two nodes know, and asks for what is missing
    connections: accepts connections by turns, and limits how many there are
    core: tunables, and what all parts of one machine share
    digests: what is known of a scope, as entries and hashes, and the deltas between
    dissemination: sends updates everywhere within 100 ms
    handshake: how two nodes find out that the other is up
    keys: the keys of nodes and of pairs of nodes
    logs: records by scope and owner, and the rule that merges them
    machine: one node's state machine, without I/O
    members: the managers' list, and what this node believes of each
    membership: what follows from answers, failures, accusations and departures
    outbox: packs messages into sealed datagrams
    packets: the wire form of messages
    peer: the facade: list, attach, publish, watch, leave
    probe_schedule: when to probe which member, so that each is probed in every interval
    probing: who answers and who does not, and by which way
    queues: updates that wait, by rank and times sent
    report: what is believed, held and counted, for people
    scopes: who is attached to what, and which records are visible
    signatures: signs and checks records, and heads of whole logs
    simulation: many machines in virtual time
    suspicion: how long a suspect has to answer
    timers: timers, token buckets and hybrid clocks
    transfer: sends a peer what it lacks, in datagrams or over a stream
    transport: the asyncio shell: UDP datagrams, TLS streams, one timer
    validation: takes records into logs once their signatures are checked
    views: events, views and counters
    wire: the values inside packets, limits and errors
"""
