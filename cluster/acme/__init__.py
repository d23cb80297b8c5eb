"""An ACME client (RFC 8555) that obtains certificates for HTTPS hostnames.

An order is plain data. Each step sends requests to the ACME server and returns the state to store
before the next step, so a new leader can resume the order.

Modules:
    client: Sends signed requests to an ACME server (RFC 8555, sections 6 and 7.3).
    crypto: Keys, JWS signatures and certificates for ACME, using `cryptography` and `joserfc`.
    probe: Checks that a node serves an ACME challenge, in the same way as the CA will.
    resources: Schemas of the JSON objects that an ACME server sends (pure).
    steps: The steps of an ACME order: `place_order`, `request_validation`, then `poll_order`.
"""
