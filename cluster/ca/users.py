"""Certificates of the API's TCP port: for its users, and for the managers that serve them.

They have a root of their own. So no user's certificate is a node's, no worker can pose as the API,
and replacing the nodes' root shuts no user out.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterable

from cluster.ca.certificates import ROOT_VALIDITY_S, issue_for_api, new_request
from cluster.model.cluster import RootCa
from dataplane.memfd import memfd_create


def server_context(root: RootCa, hosts: Iterable[str], now: float) -> ssl.SSLContext:
    """Return the context of a server with these names and addresses; its key is on no disk."""
    request = new_request()
    names = sorted({host for host in hosts if host and host.isascii()})
    certificate = issue_for_api(
        root, request.csr, name="hivewire-api", hosts=names, now=now, validity_s=ROOT_VALIDITY_S
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.num_tickets = 0
    context.load_verify_locations(cadata=root.certificate.decode())
    with os.fdopen(memfd_create("key"), "wb", buffering=0) as file:
        file.write(certificate + request.key)
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    return context
