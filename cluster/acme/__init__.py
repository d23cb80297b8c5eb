"""An ACME client (RFC 8555) that obtains certificates for HTTPS hostnames.

An order is plain data. Each step sends requests to the ACME server and returns the state to store
before the next step, so a new leader can resume the order.

Modules:
    client: Signed requests to an ACME authority (RFC 8555, 6 and 7.3).
    crypto: Keys, signatures, and the certificates that answer challenges: the door to
        `cryptography`.
    probe: Asks a node for what proves that a name is ours, as an authority will.
    resources: Schemas of the JSON objects that an ACME server sends (pure).
    steps: One step of an order: `place`, then `answer`, then `collect` until the certificate is
        there.
"""
