"""Neither a TLS session nor an open connection outlasts the client's right to connect."""

import contextlib
import socket
import ssl
from collections.abc import Generator
from dataclasses import replace
from datetime import UTC, datetime
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from dataplane.access import Access
from dataplane.proxy import proxy as proxy_module
from dataplane.proxy.routes import (
    V6,
    ProtocolMode,
    ProxyBackend,
    ProxyPort,
    ProxyRoute,
)
from tests.unit.dataplane.proxy.authority import authority
from tests.unit.dataplane.proxy.site import LOOPBACK, client_context
from tests.unit.dataplane.proxy.stepped import SteppedProxy

pytestmark = pytest.mark.promise("revocation")
OPEN = authority().issue("app.test", "open.test")
MUTUAL = replace(OPEN, client_ca=authority("clients").pem)
VERSIONS = pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])


class Front:
    """A proxy whose `app.test` requires a client certificate, and a client that has one."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path) -> None:
        self.stepped = SteppedProxy(stack)
        self.listener = stack.enter_context(socket.create_server((LOOPBACK, 0)))
        self.listener.setblocking(False)
        self.replica = stack.enter_context(socket.create_server((LOOPBACK, 0)))
        self.replica.setblocking(False)
        backends = (ProxyBackend(IPv4Address(LOOPBACK), self.replica.getsockname()[1]),)
        self.open = ProxyRoute("open.test", backends, ProtocolMode.BYTES, OPEN.digest)
        self.mutual = replace(self.open, name="app.test", credential=MUTUAL.digest)
        self.apply(self.mutual, self.open)
        self.context, identity = client_context(), authority("clients").issue("alice")
        (directory / "alice.pem").write_bytes(identity.chain + identity.key)
        self.context.load_cert_chain(directory / "alice.pem")

    def apply(self, *routes: ProxyRoute, port: int = V6 + 1) -> None:
        self.stepped.proxy.apply(
            [ProxyPort(port, routes)], [OPEN, MUTUAL], {port: self.listener.dup()}
        )

    def begin(self, name: str, session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
        """Return a connection whose handshake has not started."""
        raw = socket.create_connection(self.listener.getsockname(), 5)
        raw.setblocking(False)
        client = self.context.wrap_socket(
            raw, server_hostname=name, session=session, do_handshake_on_connect=False
        )
        return self.stepped.stack.enter_context(client)

    def connect(self, name: str, session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
        """Return a connection that has received data, and so any session ticket."""
        stepped, client = self.stepped, self.begin(name, session)
        stepped.until(client.do_handshake)
        server = stepped.stack.enter_context(stepped.until(self.replica.accept)[0])
        stepped.transfer(server, client, b"hello")
        return client


@pytest.fixture
def front(tmp_path: Path) -> Generator[Front]:
    with contextlib.ExitStack() as stack:
        yield Front(stack, tmp_path)


@pytest.mark.promise("https-clients")
@VERSIONS
def test_hostname_with_client_ca_resumes_no_session(front: Front, version: ssl.TLSVersion) -> None:
    """Only a full handshake notices that the certificate has expired."""
    front.context.maximum_version = version
    for name in ("app.test", "open.test"):
        session = front.connect(name).session
        assert not front.connect("app.test", session).session_reused


@pytest.mark.promise("https-clients")
@VERSIONS
def test_session_of_another_hostname_ends_with_its_ticket_key(
    front: Front, version: ssl.TLSVersion, monkeypatch: pytest.MonkeyPatch
) -> None:
    front.context.maximum_version = version
    monkeypatch.setattr(proxy_module, "monotonic", front.stepped.clock)
    front.stepped.advance(0)
    session = front.connect("open.test").session
    front.stepped.advance(3500)
    assert front.connect("open.test", session).session_reused
    front.stepped.advance(200)
    assert not front.connect("open.test", session).session_reused


@pytest.mark.promise("https-clients")
def test_connection_ends_when_its_certificate_expires(
    front: Front, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients = [front.connect(name) for name in ("app.test", "open.test")]
    for year, remaining in ((2119, 2), (2121, 1)):
        monkeypatch.setattr(proxy_module, "time", datetime(year, 1, 1, tzinfo=UTC).timestamp)
        front.stepped.proxy.close_idle()
        assert front.stepped.proxy.clients == remaining
    assert not front.stepped.receive(clients[0])


def test_node_that_has_lost_its_keys_closes_connections_when_the_client_ca_changes(
    front: Front,
) -> None:
    front.apply(replace(front.mutual, client_ca_id="first"), front.open)
    for name in ("app.test", "open.test"):
        front.connect(name)
    for app_ca, open_ca, remaining in (("first", "", 2), ("second", "", 1), ("second", "new", 0)):
        front.apply(
            ProxyRoute("app.test", (), ProtocolMode.FORWARD, client_ca_id=app_ca),
            ProxyRoute("open.test", (), ProtocolMode.FORWARD, client_ca_id=open_ca),
        )
        assert front.stepped.proxy.clients == remaining


def test_node_that_gets_its_keys_keeps_the_connections_that_it_forwards(front: Front) -> None:
    front.apply(replace(front.mutual, mode=ProtocolMode.FORWARD, credential=""))
    with pytest.raises(ssl.SSLWantReadError):
        front.begin("app.test").do_handshake()
    front.stepped.stack.enter_context(front.stepped.until(front.replica.accept)[0])
    front.apply(front.mutual)
    assert front.stepped.proxy.clients == 1


@pytest.mark.parametrize("is_by_address", [False, True])
def test_restriction_reaches_the_connections_of_a_closed_port(
    front: Front, is_by_address: bool
) -> None:
    front.connect("open.test")
    front.apply(front.mutual, front.open, port=1)  # IPv6 is turned off
    assert front.stepped.proxy.clients == 1
    by_address = replace(front.open, access=Access(sources=("192.0.2.0/24",)))
    by_certificate = replace(front.open, credential=MUTUAL.digest)
    front.apply(by_address if is_by_address else by_certificate, port=1)
    assert front.stepped.proxy.clients == 0
