"""Failure detection: SWIM with the Lifeguard extensions (pure).

Modules:
    membership: State transitions of members after handshakes, probes, departures and removals
        (pure).
    probe_schedule: Schedules when a node probes which member (pure).
    probing: SWIM's direct and indirect probes, with Lifeguard's local health score (pure).
    suspicion: Suspicion timeouts, after which an unresponsive member is declared dead (pure).
"""
