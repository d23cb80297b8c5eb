"""Validates a service's HTTPS settings against other services and the cluster state."""

from cluster.acme.client import tls_context
from cluster.api.admission.http_routing import check_haproxy
from cluster.api.admission.key_pairs import check_certificate, check_client_ca, check_key_pair
from cluster.control.certificates.acme_certificates import managers_without_dns_hook
from cluster.model.cluster import LETS_ENCRYPT, ClusterSpec
from cluster.model.errors import FailedPreconditionError, InvalidArgumentError
from cluster.model.https.settings import LABEL, PORT, Https, balancers_of, trusted_proxies_of
from cluster.model.ids import ServiceId
from cluster.model.secret_config import FileKind, SecretOrConfig
from cluster.model.service import PortSpec, ServiceSpec
from cluster.state.guests import standalone_port_error
from cluster.state.https import https_problem, name_conflict
from cluster.state.ports import publishes_https_port
from cluster.state.snapshot import Snapshot
from dataplane.access import networks
from dataplane.dns.resolv_conf import is_ip_address


def check_hostnames(
    spec: ServiceSpec,
    service_id: ServiceId,
    snapshot: Snapshot,
    now: float,
) -> None:
    """Check that a service's HTTPS hostnames, ports and certificates are usable in this cluster.

    Args:
        spec: The new spec of the service.
        service_id: The service's ID, so that it does not conflict with its own current spec.
        snapshot: The cluster state.
        now: Current Unix time in seconds, for certificate expiry.

    Raises:
        InvalidArgumentError: If a TLS secret is missing or unusable.
        FailedPreconditionError: If a hostname, port 443 or the load balancer list conflicts with
            another service, or an automatic certificate is needed and ACME is not configured, or
            a node lacks HAProxy, or a manager lacks the DNS hook.
    """
    others = [s for s in snapshot.services.values() if s.id != service_id]
    https = spec.https
    if https is None:
        named = [other.spec.name for other in others if other.spec.https is not None]
        if named and publishes_https_port(spec):
            raise FailedPreconditionError(
                f"port {PORT} is used by the HTTPS proxy for other services "
                f"({', '.join(sorted(named))}): set the label {LABEL} on this service instead "
                "of publishing the port"
            )
        return
    for each in (spec, *(other.spec for other in others)):
        if publishes_https_port(each):
            raise FailedPreconditionError(
                f"label {LABEL} requires port {PORT}, which service {each.name} already publishes"
            )
    if error := standalone_port_error(snapshot, [PortSpec("tcp", PORT, PORT)]):
        raise FailedPreconditionError(f"label {LABEL} requires port {PORT}, but {error}")
    _check_front_ends(https, [other.spec for other in others])
    if https.is_automatic and (
        snapshot.cluster is None or not snapshot.cluster.spec.acme.is_usable
    ):
        raise FailedPreconditionError(
            f"service {spec.name} needs an automatic certificate, but no ACME server is "
            f"configured. Run `hivewire swarm update --acme-directory {LETS_ENCRYPT} "
            "--acme-agree`, which accepts the CA's terms of service, or provide your own "
            f"certificate with the label {LABEL}.tls=SECRET"
        )
    # Check only changed settings, so that an expired certificate does not block scaling.
    known = snapshot.services.get(service_id)
    if known is None or known.spec.https != https:
        _check_no_addresses(https, known.spec.https if known else None)
        _check_name_conflict(spec, snapshot)
        check_key_pair(https, snapshot, now)
        check_haproxy(spec, known.spec if known else None, snapshot)
        _check_dns_hook(https, known.spec.https if known else None, snapshot)


def _check_no_addresses(https: Https, before: Https | None) -> None:
    """Refuse a new IP address: the proxy selects by SNI, which has none (RFC 6066, section 3)."""
    for name in https.names:
        if is_ip_address(name) and not (before and name in before.names):
            raise InvalidArgumentError(
                f"invalid hostname {name!r} in label {LABEL}: expected a DNS name, because clients "
                "do not name an IP address in a TLS handshake. Create a DNS record, or publish a "
                "port instead"
            )


def certificate_warnings(spec: ServiceSpec, snapshot: Snapshot) -> list[str]:
    """Return a warning if a service's HTTPS settings are unsafe or its certificate order failed."""
    if problem := https_problem(spec, snapshot):
        return [problem]
    names = spec.https.names if spec.https is not None and spec.https.is_automatic else ()
    return [
        f"no certificate has been issued for {name} yet; retrying as soon as the ACME server "
        f"allows. Last failure: {found.error}"
        for name in names
        if (found := snapshot.certificates.get(name)) and found.error and not found.credential
    ]


def check_new_secret(new: SecretOrConfig, snapshot: Snapshot, now: float) -> None:
    """Check that a new or replacement secret is valid for the HTTPS services that refer to it.

    Args:
        new: The secret to be stored. Configs are not checked.
        snapshot: The cluster state before the change.
        now: Current Unix time in seconds, for certificate expiry.

    Raises:
        InvalidArgumentError: If a service would get an unusable certificate or client CA.
    """
    if new.kind is not FileKind.SECRET:
        return
    # A service's other secret is not checked, so that both can be repaired, one at a time.
    for service in snapshot.services.values():
        if (https := service.spec.https) is None:
            continue
        if new.name == https.secret:
            check_certificate(new.name, new.data, https.names, now)
        if new.name == https.client_ca:
            check_client_ca(new.name, new.data, now)


def _check_name_conflict(spec: ServiceSpec, snapshot: Snapshot) -> None:
    if conflict := name_conflict(spec, snapshot):
        raise FailedPreconditionError(conflict)


def _check_dns_hook(https: Https, old: Https | None, snapshot: Snapshot) -> None:
    """Reject a hostname that newly needs DNS validation, unless every manager can perform it."""
    added = {*https.dns_validated_names} - {*(old.dns_validated_names if old else ())}
    if added and (managers := managers_without_dns_hook(snapshot)):
        raise FailedPreconditionError(
            f"hostname {min(added)} requires ACME DNS validation, but acme-dns-hook is not set on "
            f"{', '.join(managers)}: set it in the configuration file of every manager and restart "
            f"its daemon, or provide your own certificate with the label {LABEL}.tls=SECRET"
        )


def check_acme(spec: ClusterSpec, snapshot: Snapshot) -> None:
    """Check that new cluster settings keep ACME available to the services that depend on it.

    Raises:
        FailedPreconditionError: If a service needs automatic certificates and `spec` disables ACME.
    """
    needed = [s.spec.name for s in snapshot.services.values()
              if s.spec.https is not None and s.spec.https.is_automatic]  # fmt: skip
    if needed and not spec.acme.is_usable:
        raise FailedPreconditionError(
            "ACME cannot be disabled while services use automatic certificates: "
            f"{', '.join(sorted(needed))}. Set the ACME directory URL and accept its terms of "
            "service (--acme-agree)"
        )


def check_acme_ca(pem: str) -> None:
    """Check that the ACME client can load the server's CA certificates, if there are any.

    Raises:
        InvalidArgumentError: If it cannot.
    """
    try:
        if pem:
            tls_context(pem)
    except OSError as error:
        raise InvalidArgumentError(
            "invalid ACME.CACertificate: expected certificates in PEM format, with each BEGIN and "
            "END marker on a line of its own"
        ) from error


def _check_front_ends(https: Https, others: list[ServiceSpec]) -> None:
    """Check that the cluster has one list of each kind of front end, and no address in both."""
    for other in others:
        held = other.https
        for option, kind, list_of in (
            ("balancers", "load balancer", balancers_of),
            ("trusted-proxies", "proxy", trusted_proxies_of),
        ):
            if list_of((https, held)) != list_of((held, https)):
                raise FailedPreconditionError(
                    f"conflicting {kind} lists: the list applies to all hostnames on port {PORT}, "
                    f"and service {other.name} has {LABEL}.{option}={','.join(list_of([held]))}. "
                    "Use the same list, or set it on only one service"
                )
    if not (https.balancers or https.trusted_proxies):
        return
    settings = [https, *(other.https for other in others)]
    proxies = networks(trusted_proxies_of(settings))
    for balancer in networks(balancers_of(settings)):
        if proxy := next((it for it in proxies if it.overlaps(balancer)), None):
            raise FailedPreconditionError(
                f"{balancer} in {LABEL}.balancers overlaps {proxy} in {LABEL}.trusted-proxies: "
                "keep it in the first if it sends a PROXY header, and otherwise in the second"
            )
