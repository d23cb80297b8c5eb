"""Userspace WireGuard, for nodes that cannot use the kernel's implementation.

It runs as a sidecar (see `dataplane.sidecar`). The daemon starts it with two descriptors: a TUN
device in the WireGuard namespace, and a UDP socket that reaches the other nodes. It implements the
standard protocol and interoperates with kernel WireGuard.

    daemon: client ──► Unix socket ──► process ── device ── peer ── session, noise, macs, timers

Each WireGuard guest has a process of its own (see `dataplane.kernel.guest_tunnels`).

Invariants: the node's private key is generated in the process and never leaves it. An upgrade
therefore does not replace the process, because the new key would interrupt traffic. All modules
except `client`, `process` and `udp` are pure.

Modules:
    client: The daemon's connection to the WireGuard sidecar.
    device: A WireGuard interface with all its peers: turns IP packets into datagrams and back
        (pure).
    macs: The MACs of handshake messages, and the cookies that mitigate handshake floods (pure).
    messages: JSON requests and replies between the daemon and the WireGuard sidecar (pure).
    noise: Both sides of WireGuard's handshake, Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s (pure).
    peer: The state of one WireGuard peer: sessions, pending handshake and queued packets (pure).
    process: Main loop of the WireGuard sidecar: moves packets between the TUN device and the UDP
        socket.
    session: One WireGuard session: transport encryption, nonce counters and replay protection
        (pure).
    timers: The handshake, keepalive and key expiry timers of a WireGuard peer (pure).
    udp: The WireGuard sidecar's UDP socket, which sends and receives datagrams in batches.
"""
