"""Orders certificates for names on the web by ACME (RFC 8555).

An order is plain data. Each step takes it, asks the authority, and returns what to store before the
next step: a new leader goes on in the middle.

Modules:
    client: Signed requests to an ACME authority (RFC 8555, 6 and 7.3).
    crypto: Keys, signatures, and the certificates that answer challenges: the door to
        `cryptography`.
    probe: Asks a node for what proves that a name is ours, as an authority will.
    resources: Schemas of the JSON objects that an ACME server sends (pure).
    steps: One step of an order: `place`, then `answer`, then `collect` until the certificate is
        there.
"""
