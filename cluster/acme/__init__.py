"""An ACME client (RFC 8555) that obtains certificates for HTTPS hostnames.

An order is plain data. Each step sends requests to the ACME server and returns the state to store
before the next step, so a new leader can resume the order.
"""
