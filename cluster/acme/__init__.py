"""Orders certificates for names on the web by ACME (RFC 8555).

An order is plain data. Each step takes it, asks the authority, and returns what to store before the
next step: a new leader goes on in the middle.

Modules:
    client: signed requests to an authority
    crypto: keys, signatures, and the certificates that answer challenges
    probe: asks a node for what answers a challenge
    resources: schemas of the server's responses
    steps: one step of an order
"""
