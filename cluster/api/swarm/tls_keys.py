"""Rotates the private keys of HTTPS sites."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from aiohttp import web

from cluster.api.admission.tls_checks import manual_key_warnings, terminated_sites
from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.http.request import fresh_snapshot, json_response
from cluster.api.http.routes import RouteTable
from cluster.state.changes import PutCertificate
from cluster.state.snapshot import Snapshot
from cluster.store.committer import Decision

routes = RouteTable()


@routes.post("/hivewire/tls-keys/rotate")
async def rotate(backend: ClusterStore, _request: web.Request) -> web.Response:
    """Replace the private keys of all ACME certificates by scheduling their immediate renewal.

    Every renewal generates a new key. An unused certificate is renewed only when a service uses
    it again.
    """
    snapshot = await fresh_snapshot(backend)
    for key in sorted(snapshot.certificates):
        await backend.transact(partial(_renew_now, key))  # all at once could be too large
    sites = terminated_sites(snapshot)
    names = sorted({name for site in sites if site.is_automatic for name in site.names})
    return json_response({"Names": names, "Warnings": manual_key_warnings(sites)})


def _renew_now(key: str, snapshot: Snapshot) -> Decision[None]:
    current = snapshot.certificates.get(key)
    if current is None:
        return [], None
    due = replace(current, renew_at=0.0, retry_at=0.0, order=None)
    return [PutCertificate(due, expect=current.meta.version)], None
