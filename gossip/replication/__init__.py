"""Replicates records by eager dissemination and anti-entropy (pure).

Modules:
    anti_entropy: Anti-entropy: two nodes compare what they know of a scope and exchange what
        differs (pure).
    digests: Compares two nodes' knowledge of a scope: entries, hashes, and the deltas between
        (pure).
    dissemination: Eager dissemination: fresh updates go to a few random peers at once, in growing
        steps (pure).
    transfer: What a peer lacks is sent to it: in a few datagrams, or over a stream (pure).
    validation: Takes records into the logs once their owners' signatures are checked (pure).
"""
