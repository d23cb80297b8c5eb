"""Checks a service's names on the web against those of the others (pure)."""

from __future__ import annotations

from dataclasses import replace

from cluster.api.swarm.key_pairs import check_key_pair
from cluster.model.acme_certificate import certificate_key
from cluster.model.cluster import LETS_ENCRYPT, ClusterSpec
from cluster.model.errors import FailedPreconditionError
from cluster.model.https import LABEL, PORT, Https, balancers_of
from cluster.model.ids import ServiceId
from cluster.model.secret_config import FileKind, SecretOrConfig
from cluster.model.service import ServiceSpec
from cluster.state.https import https_problem, name_conflict
from cluster.state.snapshot import Snapshot


def check_hostnames(
    spec: ServiceSpec,
    service_id: ServiceId,
    snapshot: Snapshot,
    now: float,
    *,
    is_dry_run: bool,
) -> None:
    """Check what the service `service_id` is to be called on the web; now: Unix time.

    is_rehearsal: its secrets may still be to be made.

    Raises:
        Invalid, FailedPrecondition: others have a name or the port, or a secret will not do.
    """
    others = [s for s in snapshot.services.values() if s.id != service_id]
    https = spec.https
    if https is None:
        named = [other.spec.name for other in others if other.spec.https is not None]
        if named and _publishes_port(spec):
            raise FailedPreconditionError(
                f"port {PORT} answers for services by name ({', '.join(sorted(named))}): give this "
                f"one a label {LABEL}, too"
            )
        return
    for each in (spec, *(other.spec for other in others)):
        if _publishes_port(each):
            raise FailedPreconditionError(
                f"label {LABEL} needs port {PORT}, which service {each.name} publishes"
            )
    for other in others:
        held = other.spec.https
        if held is not None and balancers_of((https, held)) != balancers_of((held, https)):
            raise FailedPreconditionError(
                f"balancers are for all names at port {PORT}, and service {other.spec.name} has "
                f"{LABEL}.balancers={','.join(held.balancers)}: one service needs to name them"
            )
    if https.is_automatic and (
        snapshot.cluster is None or not snapshot.cluster.spec.acme.is_usable
    ):
        raise FailedPreconditionError(
            f"service {spec.name} needs an automatic certificate, and the cluster has nobody to "
            "order it from: `hivewire swarm update --acme-directory "
            f"{LETS_ENCRYPT} --acme-mail YOU@EXAMPLE.COM --acme-agree` says that you agree to "
            f"the authority's terms; or label {LABEL}.tls=SECRET names a certificate of yours"
        )
    # A certificate that has expired since is no reason to refuse another replica.
    known = snapshot.services.get(service_id)
    if known is None or known.spec.https != https:
        _check_name_conflict(spec, snapshot)
        _check_secrets(https, snapshot, now, is_dry_run=is_dry_run)


def certificate_warnings(spec: ServiceSpec, snapshot: Snapshot) -> list[str]:
    """Return why a service's HTTPS settings are unsafe, or why its certificate order failed."""
    if problem := https_problem(spec, snapshot):
        return [problem]
    if spec.https is None or not spec.https.is_automatic:
        return []
    found = snapshot.certificates.get(certificate_key(spec.https.names))
    if found is None or found.credential or not found.error:
        return []
    names = ", ".join(spec.https.names)
    return [f"{names}: no certificate yet, which is ordered again now. Last failure: {found.error}"]


def check_new_secret(new: SecretOrConfig, snapshot: Snapshot, now: float) -> None:
    """Check a secret that is created, or replaces the one of its name; now: Unix time.

    Raises:
        Invalid: a service has its certificate from there, and this one will not do.
        FailedPrecondition: An HTTP/2 service would cover a hostname of another service.
    """
    if new.kind is not FileKind.SECRET:
        return
    others = {i: f for i, f in snapshot.files.items() if (f.kind, f.name) != (new.kind, new.name)}
    after = replace(snapshot, files={**others, new.id: new})
    for service in snapshot.services.values():
        https = service.spec.https
        if https is not None and new.name in (https.secret, https.client_ca):
            # If both of its secrets are missing, they are created one at a time.
            _check_secrets(https, after, now, is_dry_run=True)
            if new.name == https.secret and https.speech == "h2":
                _check_name_conflict(service.spec, after)


def _check_name_conflict(spec: ServiceSpec, snapshot: Snapshot) -> None:
    if conflict := name_conflict(spec, snapshot):
        raise FailedPreconditionError(conflict)


def _check_secrets(
    https: Https, snapshot: Snapshot, now: float, *, is_dry_run: bool = False
) -> None:
    there = {file.name for file in snapshot.files.values() if file.kind is FileKind.SECRET}
    if not is_dry_run or {https.secret, https.client_ca} - {""} <= there:
        check_key_pair(https, snapshot, now)


def check_acme(spec: ClusterSpec, snapshot: Snapshot) -> None:
    """Check that services go on getting the certificates that the cluster orders.

    Raises:
        FailedPrecondition: by these settings they do not.
    """
    needed = [s.spec.name for s in snapshot.services.values()
              if s.spec.https is not None and s.spec.https.is_automatic]  # fmt: skip
    if needed and not spec.acme.is_usable:
        raise FailedPreconditionError(
            f"services need certificates from an ACME authority: {', '.join(sorted(needed))}; "
            "give its directory, and say that you agree to its terms (--acme-agree)"
        )


def _publishes_port(spec: ServiceSpec) -> bool:
    return any((port.protocol, port.published_port) == ("tcp", PORT) for port in spec.ports)
