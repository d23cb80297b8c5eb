"""Failure detection: SWIM with the Lifeguard extensions (pure).

Modules:
    membership: What follows when a member is listed, answers, fails to answer, leaves or is removed
        (pure).
    probe_schedule: Decides when a node probes which member (pure).
    probing: Who answers and who does not: SWIM's probes, with Lifeguard's local health (pure).
    suspicion: How long each suspect has to answer (pure).
"""
