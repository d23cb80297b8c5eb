"""Messages between the daemon and the HTTPS proxy."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network

import msgspec
import pytest

from dataplane.ingress.messages import (
    Command,
    ProxyRequest,
    ProxyStatus,
    RouteStats,
    decode_request,
    decode_status,
    encode_request,
)
from dataplane.ingress.routes import (
    Credential,
    ProtocolMode,
    ProxyBackend,
    ProxyPort,
    ProxyRoute,
    TproxyConfig,
)

CREDENTIAL = Credential(b"chain", b"secret", b"ca")
ROUTE = ProxyRoute(
    "a.test", (ProxyBackend(IPv4Address("10.0.0.1"), 80),), ProtocolMode.HTTP, CREDENTIAL.digest, 2
)
TPROXY = TproxyConfig(
    frozenset({IPv4Address("192.0.2.1")}), IPv4Network("100.64.0.0/10"), IPv4Address("100.64.1.254")
)


def test_request_and_status_round_trip() -> None:
    port = ProxyPort(443, (ROUTE,), (TPROXY.pool,), ("token.print",))
    request = ProxyRequest(Command.APPLY, (port,), (CREDENTIAL,), (443,), TPROXY)
    assert decode_request(encode_request(request)) == request
    status = ProxyStatus(
        frozenset({443}), (RouteStats(443, "a.test", 2, 3, {"handshake": 1}),), "v"
    )
    assert decode_status(msgspec.json.encode(status)) == status


def test_malformed_request_is_rejected_without_quoting_keys() -> None:
    broken = encode_request(ProxyRequest(Command.APPLY, credentials=(CREDENTIAL,)))
    for document in (
        broken[:-9],
        broken.replace(b'"command"', b'"Command"'),
        b"[]",
        b"3",
        b"\xffsecret",
    ):
        with pytest.raises(ValueError, match="request") as caught:
            decode_request(document)
        assert "secret" not in repr(caught.value)


def test_credential_digest_covers_every_field() -> None:
    changed = [
        replace(CREDENTIAL, chain=b"x"), replace(CREDENTIAL, key=b"x"),
        replace(CREDENTIAL, client_ca=b""), Credential(b"chainsecret", b"", b"ca"),
    ]  # fmt: skip
    assert len({one.digest for one in (CREDENTIAL, *changed)}) == 5
    assert "secret" not in repr(CREDENTIAL)


def test_source_address_is_not_preserved_for_nodes_and_sandboxes() -> None:
    clients = "192.0.2.1", "100.64.1.2", "127.0.0.1", "::1", "192.0.2.2"
    assert [client for client in clients if TPROXY.preserves_source(client)] == ["192.0.2.2"]


def test_binary_client_ca_is_neither_an_error_nor_dropped() -> None:
    request = ProxyRequest(Command.APPLY, credentials=(Credential(b"chain", b"key", b"\xff"),))
    assert decode_request(encode_request(request)).credentials[0].client_ca
