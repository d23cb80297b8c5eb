"""The speaker: WireGuard in user space, for nodes whose kernel has no module for it.

A small process on each such node. The daemon starts it with two opened descriptors: a TUN device,
which has the sealed namespace's traffic, and a UDP socket, which reaches the other nodes. It speaks
the protocol exactly; kernels are its peers. It goes on when the daemon ends, and the next daemon
finds it by its socket.

    daemon: client ──► unix socket ──► process ── device ── peer ── session, noise, macs, timers

Invariants: the private key is made in the process and never leaves it; the process has nothing of
the daemon's but its log, `speaker.log` in the run directory; all but `client`, `process`
and `udp` is pure.

Modules:
    client: The daemon's connection to the WireGuard sidecar.
    device: All peers of one tunnel device (pure): packets on one side, datagrams on the other.
    macs: The two MACs at the end of handshake messages, and cookies against floods (pure).
    messages: What the daemon and its speaker say to each other: JSON documents (pure).
    noise: The handshake: Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s, both sides (pure).
    peer: One peer: its sessions, the handshake under way, and packets that wait for it (pure).
    process: The speaker itself: moves packets between the tunnel and the wire, and does what a
        daemon asks.
    session: One session: the transport keys of a handshake, counters and the replay guard (pure).
    timers: When a peer must be greeted again, or told that its packets arrive (pure).
    udp: The UDP socket to the other nodes: many datagrams in one call, both ways.
"""
