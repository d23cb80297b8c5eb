"""Issuing and verifying certificates, including malformed and untrusted input."""

import contextlib
from datetime import UTC, datetime
from random import Random

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from hypothesis import example, given, settings
from hypothesis import strategies as st

from cluster.formats.pki.certificates import (
    BACKDATE_S,
    PEM_BYTES_MAX,
    PeerIdentity,
    canonical_pem_untrusted,
    certificate_digest_untrusted,
    check_time,
    decrypt_key,
    encrypt_key,
    is_key_of,
    issue,
    new_request,
    new_root_ca,
    read_identity_untrusted,
    request_digest_untrusted,
    verify_untrusted,
)
from cluster.formats.pki.errors import CertificateError, CertificateExpiredError
from cluster.model.cluster import RootCa
from cluster.model.ids import ClusterId, NodeId, new_id
from cluster.model.node import Role

pytestmark = pytest.mark.promise("stored-formats")
NOW = 1_800_000_000.0
DAY_S = 24 * 3600.0
NODE = NodeId(new_id(Random(1)))
CLUSTER = ClusterId(new_id(Random(2)))
ROOT = new_root_ca(NOW)
REQUEST = new_request()


def certificate(
    *,
    root: RootCa = ROOT,
    csr: bytes = REQUEST.csr,
    role: Role = Role.WORKER,
    now: float = NOW,
    validity_s: float = 90 * DAY_S,
) -> bytes:
    return issue(root, csr, node=NODE, role=role, cluster=CLUSTER, now=now, validity_s=validity_s)


@pytest.mark.parametrize("role", Role)
def test_issued_certificate_contains_node_role_and_cluster(role: Role) -> None:
    identity = verify_untrusted(certificate(role=role), ROOT.certificate, NOW)
    assert identity == PeerIdentity(NODE, role, CLUSTER, NOW - BACKDATE_S, NOW + 90 * DAY_S)


def test_node_certificate_has_san_and_is_not_a_ca() -> None:
    parsed = x509.load_pem_x509_certificate(certificate())
    names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == [NODE]
    assert not parsed.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    unit = parsed.subject.get_attributes_for_oid(x509.NameOID.ORGANIZATIONAL_UNIT_NAME)[0].value
    assert unit == "hivewire-worker"


def test_validity_is_at_least_an_hour_and_never_beyond_the_root() -> None:
    short = read_identity_untrusted(certificate(validity_s=1.0))
    assert short.not_after == NOW + 3600
    long = read_identity_untrusted(certificate(validity_s=100 * 365 * DAY_S))
    assert long.not_after == NOW + 20 * 365 * DAY_S


def test_expired_and_not_yet_valid_certificates_are_rejected() -> None:
    pem = certificate()
    with pytest.raises(CertificateExpiredError, match=r"expired on 2027-04-15"):
        verify_untrusted(pem, ROOT.certificate, NOW + 91 * DAY_S)
    with pytest.raises(CertificateExpiredError, match="check the clocks of both nodes"):
        verify_untrusted(pem, ROOT.certificate, NOW - 2 * BACKDATE_S)
    check_time(read_identity_untrusted(pem), NOW - BACKDATE_S / 2)


def test_certificate_from_another_ca_with_same_name_is_rejected() -> None:
    with pytest.raises(CertificateError, match="was not signed by this cluster's CA"):
        verify_untrusted(certificate(root=new_root_ca(NOW)), ROOT.certificate, NOW)


def test_certificate_from_a_ca_with_another_name_is_rejected_with_the_cause() -> None:
    with pytest.raises(CertificateError, match=r"not signed by this cluster's CA .*[Ii]ssuer"):
        verify_untrusted(certificate(root=new_root_ca(NOW, "other")), ROOT.certificate, NOW)


def test_certificate_signed_by_a_node_is_rejected() -> None:
    node_as_root = RootCa(certificate(), REQUEST.key)
    with pytest.raises(CertificateError):
        verify_untrusted(certificate(root=node_as_root), ROOT.certificate, NOW)


def test_csr_is_rejected_unless_key_is_p256() -> None:
    keys = (rsa.generate_private_key(65537, 2048), ec.generate_private_key(ec.SECP384R1()))
    for key in keys:
        builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
        csr = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
        with pytest.raises(CertificateError, match="expected an ECDSA P-256 key"):
            certificate(csr=csr)


def test_csr_with_bad_signature_is_rejected() -> None:
    der = bytearray(x509.load_pem_x509_csr(REQUEST.csr).public_bytes(serialization.Encoding.DER))
    der[-1] ^= 1
    broken = x509.load_der_x509_csr(bytes(der)).public_bytes(serialization.Encoding.PEM)
    with pytest.raises(CertificateError, match="not signed by its own key"):
        certificate(csr=broken)


def test_csr_digest_depends_only_on_the_key() -> None:
    assert request_digest_untrusted(REQUEST.csr) == request_digest_untrusted(b"\n" + REQUEST.csr)
    assert request_digest_untrusted(REQUEST.csr) != request_digest_untrusted(new_request().csr)


def test_is_key_of_matches_only_the_certified_key() -> None:
    assert is_key_of(REQUEST.key, certificate())
    assert not is_key_of(new_request().key, certificate())
    with pytest.raises(CertificateError, match="failed to parse or decrypt the private key"):
        is_key_of(b"nothing", certificate())


def test_certificate_digest_ignores_surrounding_text() -> None:
    padded = b"comment\n" + ROOT.certificate + b"\n" + certificate()
    assert certificate_digest_untrusted(padded) == certificate_digest_untrusted(ROOT.certificate)
    assert canonical_pem_untrusted(padded) == ROOT.certificate


def test_repr_omits_private_keys() -> None:
    assert "PRIVATE" not in repr(ROOT)
    assert "PRIVATE" not in repr(REQUEST)


def test_certificate_without_node_subject_is_rejected() -> None:
    with pytest.raises(CertificateError):
        read_identity_untrusted(ROOT.certificate)


CERTIFICATE_DER = x509.load_pem_x509_certificate(certificate()).public_bytes(
    serialization.Encoding.DER
)


@settings(max_examples=200)
@given(st.integers(0, len(CERTIFICATE_DER) - 1), st.integers(0, 255))
@example(15, 128)  # a negative serial number
@example(CERTIFICATE_DER.rindex(b"\x55\x04\x03") + 2, 6)  # the subject's CN becomes a country
def test_mutated_certificates_raise_only_certificate_error(at: int, value: int) -> None:
    data = bytearray(CERTIFICATE_DER)
    data[at] = value
    with contextlib.suppress(CertificateError):
        read_identity_untrusted(bytes(data))
    with contextlib.suppress(CertificateError):
        verify_untrusted(bytes(data), ROOT.certificate, NOW)
    with contextlib.suppress(CertificateError):
        is_key_of(REQUEST.key, bytes(data))


CSR_DER = x509.load_pem_x509_csr(REQUEST.csr).public_bytes(serialization.Encoding.DER)


@settings(max_examples=100)
@given(st.integers(0, len(CSR_DER) - 1), st.integers(0, 255), st.binary(max_size=50))
def test_mutated_requests_raise_only_certificate_error(at: int, value: int, junk: bytes) -> None:
    mutated = bytearray(REQUEST.csr)
    mutated[at % len(mutated)] = value
    for data in (bytes(mutated), junk, b"-----BEGIN" + junk):
        with contextlib.suppress(CertificateError):
            request_digest_untrusted(data)
        with contextlib.suppress(CertificateError):
            read_identity_untrusted(data)


def test_oversized_input_is_not_parsed() -> None:
    padding = b"\n" * PEM_BYTES_MAX
    with pytest.raises(CertificateError, match="the certificate is too large"):
        verify_untrusted(certificate() + padding, ROOT.certificate, NOW)
    with pytest.raises(CertificateError, match="the CA bundle is too large"):
        verify_untrusted(certificate(), ROOT.certificate + padding, NOW)
    with pytest.raises(CertificateError, match="the certificate request is too large"):
        request_digest_untrusted(REQUEST.csr + padding)


@pytest.mark.parametrize("passphrase", [b"", b"wrong"])
def test_encrypted_key_needs_its_passphrase(passphrase: bytes) -> None:
    encrypted = encrypt_key(REQUEST.key, b"right")
    assert decrypt_key(encrypted, b"right") == REQUEST.key
    with pytest.raises(CertificateError, match="failed to parse or decrypt"):
        decrypt_key(encrypted, passphrase)


@pytest.mark.parametrize(
    ("subject", "reason"),
    [
        (f"CN={NODE},OU=admins,O=c", "expected a node role"),
        ("CN=../x,OU=hivewire-worker,O=c", "expected a node ID"),
        (f"CN={NODE},OU=hivewire-worker,OU=hivewire-manager,O=c", "expected exactly one"),
    ],
)
def test_subject_needs_one_role_and_a_node_id(subject: str, reason: str) -> None:
    """A root that the operator has supplied may sign other certificates too."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(subject)
    moment = datetime.fromtimestamp(NOW, UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, moment, moment)
    der = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)
    with pytest.raises(CertificateError, match=reason):
        read_identity_untrusted(der)
