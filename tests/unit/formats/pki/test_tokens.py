"""Join tokens: format, roles and error messages."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.ca.authority import CertificateAuthority, new_join_tokens, node_id_of_request_untrusted
from cluster.formats.pki.certificates import (
    certificate_digest_untrusted,
    new_request,
    new_root_ca,
    read_identity_untrusted,
)
from cluster.formats.pki.tokens import (
    TOKEN_LENGTH,
    JoinToken,
    expiring_token,
    format_token,
    is_same_token,
    new_token,
    parse_token_untrusted,
)
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import ClusterId, NodeId, is_id
from cluster.model.node import Role

pytestmark = pytest.mark.promise("stored-formats")
NOW = 1_800_000_000.0
ROOT = new_root_ca(NOW)
TOKEN = new_token(ROOT.certificate)
AUTHORITY = CertificateAuthority(
    cluster=ClusterId("c" * 25), root=ROOT, tokens=new_join_tokens(ROOT.certificate)
)


def test_token_pins_the_ca_and_has_swarm_format() -> None:
    assert len(TOKEN) == TOKEN_LENGTH == 85
    assert TOKEN.startswith("SWMTKN-1-")
    pinned = parse_token_untrusted(f" {TOKEN}\n").ca_digest
    assert pinned == certificate_digest_untrusted(ROOT.certificate)
    assert new_token(ROOT.certificate) != TOKEN


@given(st.binary(min_size=32, max_size=32), st.binary(min_size=16, max_size=16))
def test_round_trip(digest: bytes, secret: bytes) -> None:
    token = JoinToken(digest, secret)
    assert parse_token_untrusted(format_token(token)) == token


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "expected the prefix SWMTKN-1-"),
        ("hello", "expected the prefix SWMTKN-1-"),
        (TOKEN[:60], "truncated, 60 of 85 characters"),
        (TOKEN[:-1], "truncated, 84 of 85 characters"),
        (TOKEN + "0", "too long, 86 instead of 85"),
        (TOKEN.replace("SWMTKN-1-", "SWMTKN-3-"), "unknown version '3'"),
        ("SWMTKN-2-1-" + TOKEN[9:], "FIPS"),
        (TOKEN[:20] + "-" + TOKEN[21:], "expected the format SWMTKN-1-DIGEST-SECRET"),
        (TOKEN[:20] + "A" + TOKEN[21:], "CA digest may contain only digits and lowercase letters"),
        (TOKEN[:-1] + "!", "secret may contain only digits and lowercase letters"),
        ("SWMTKN-1-" + "z" * 50 + "-" + "0" * 25, "CA digest is out of range"),
        ("SWMTKN", "truncated, 6 of 85 characters"),
        (TOKEN[:-1] + "-", "expected the format SWMTKN-1-DIGEST-SECRET"),
        ("SWMTKN-1-" + "0" * 49 + "-" + "0" * 26, "expected the format SWMTKN-1-DIGEST-SECRET"),
    ],
    ids=range(14),  # the token is random, so it cannot be the test ID
)
def test_malformed_token_error_names_the_reason(text: str, reason: str) -> None:
    with pytest.raises(InvalidArgumentError, match=reason) as caught:
        parse_token_untrusted(text)
    assert str(caught.value).startswith("invalid join token: ")
    assert TOKEN[-25:-2] not in str(caught.value)
    with pytest.raises(InvalidArgumentError, match=reason):
        AUTHORITY.role_of_token_untrusted(text)


@given(st.text(max_size=100))
def test_arbitrary_text_raises_only_invalid_argument(text: str) -> None:
    with contextlib.suppress(InvalidArgumentError):
        parse_token_untrusted(text)
    with contextlib.suppress(InvalidArgumentError):
        AUTHORITY.role_of_token_untrusted(text)
    with contextlib.suppress(InvalidArgumentError):
        parse_token_untrusted("SWMTKN-1-" + text)
    assert not is_same_token(text, TOKEN)


def test_the_token_decides_the_role() -> None:
    tokens = AUTHORITY.tokens
    assert AUTHORITY.role_of_token_untrusted(tokens.worker) is Role.WORKER
    assert AUTHORITY.role_of_token_untrusted(tokens.manager) is Role.MANAGER
    for wrong in (TOKEN, "SWMTKN-1-" + "0" * 50 + "-" + "1" * 25):
        with pytest.raises(InvalidArgumentError, match=r"^A valid join token is necessary"):
            AUTHORITY.role_of_token_untrusted(wrong)
    assert tokens.worker not in repr(AUTHORITY)


def test_node_id_is_derived_from_the_key() -> None:
    request = new_request()
    node = node_id_of_request_untrusted(request.csr)
    assert is_id(node)
    assert node == node_id_of_request_untrusted(request.csr)
    assert node != node_id_of_request_untrusted(new_request().csr)
    pem = AUTHORITY.issue_untrusted(request.csr, node=node, role=Role.MANAGER, now=NOW)
    assert read_identity_untrusted(pem).node == node


def test_malformed_csr_raises_invalid_argument() -> None:
    with pytest.raises(InvalidArgumentError, match="failed to parse the certificate request"):
        AUTHORITY.issue_untrusted(b"x", node=NodeId("n" * 25), role=Role.WORKER, now=NOW)
    with pytest.raises(InvalidArgumentError, match="failed to parse the certificate request"):
        node_id_of_request_untrusted(b"x")


@given(st.integers(1, 2**32 - 1))
def test_expiring_token_grants_its_role_only_until_its_deadline(expires_at: int) -> None:
    tokens = AUTHORITY.tokens
    for parent, role in ((tokens.worker, Role.WORKER), (tokens.manager, Role.MANAGER)):
        token = expiring_token(parent, expires_at)
        assert AUTHORITY.role_of_token_untrusted(token, expires_at - 1) is role
        with pytest.raises(InvalidArgumentError, match="has expired"):
            AUTHORITY.role_of_token_untrusted(token, expires_at)


def test_expiring_token_cannot_be_extended_and_ends_with_its_parent() -> None:
    token = expiring_token(AUTHORITY.tokens.worker, 100)
    parsed = parse_token_untrusted(token)
    edited = JoinToken(parsed.ca_digest, (200).to_bytes(4) + parsed.secret[4:])
    for wrong in (format_token(edited), expiring_token(token, 200), expiring_token(TOKEN, 200)):
        with pytest.raises(InvalidArgumentError, match=r"^A valid join token is necessary"):
            AUTHORITY.role_of_token_untrusted(wrong, 50)
