"""The leader's certificate loop against a hostile ACME server and hostile nodes, over HTTP."""

import asyncio
import base64
import contextlib
import json
import ssl
from collections.abc import AsyncGenerator
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from hypothesis import given
from hypothesis import strategies as st

from cluster.acme import probe
from cluster.acme.client import AcmeClient, retry_after_s
from cluster.acme.crypto import base64url, new_key, self_signed, signing_request
from cluster.acme.steps import AcmeError, AcmeResponse, place_order, poll_order
from cluster.control.certificates import acme_certificates as control
from cluster.model.cluster import Acme, Cluster, ClusterSpec, JoinTokens
from cluster.model.https.acme_certificate import AcmeCertificate, Challenge, ChallengeType
from cluster.model.https.settings import Https
from cluster.model.ids import ClusterId, FileId, ServiceId
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.node.manager.acme_certificates import AcmeCertificates
from cluster.state.changes import PutCertificate, PutCluster, PutService
from cluster.state.codec import decode_changes, encode_changes
from cluster.store.proposer import Proposer
from cluster.store.replica import Replica
from dataplane.proxy.routes import Credential, ProtocolMode
from dataplane.proxy.tls import server_context
from tests.fakes.consensus import LocalConsensus
from tests.support.deadlines import DEADLINE_S
from tests.unit.acme.directory import EXPIRES_AT, ISSUED_AT, Directory, issue, resolves

pytestmark = pytest.mark.promise("acme-server")
NAMES = ("a.org",)
DAY_S = 86400.0


class Server:
    """An ACME server that behaves until a test changes its responses, and a cluster using it."""

    def __init__(self) -> None:
        app = web.Application()
        app.router.add_route("*", "/{path}", self._handle)
        self.http, self.victim = TestServer(app), TestServer(app)
        self.victim_requests = 0
        self.fields: dict[str, object] = {}
        """Replace fields of every JSON response."""
        self.responses: dict[str, web.Response] = {}
        """Replace the next response, by path."""
        self.chain = b""
        self.names: tuple[str, ...] = NAMES
        self.now = ISSUED_AT.timestamp() + DAY_S
        self.tick_s = 0.0
        self.replica = Replica()

    def url(self, path: str) -> str:
        return str(self.http.make_url(path))

    @property
    def stored(self) -> AcmeCertificate:
        return self.replica.snapshot().certificates["a.org"]

    async def _handle(self, request: web.Request) -> web.Response:
        self.victim_requests += request.url.port == self.victim.make_url("/").port
        self.now += self.tick_s
        path = request.match_info["path"]
        if path in self.responses:
            return self.responses.pop(path)
        if path == "finalize":
            payload = json.loads(await request.read())["payload"]
            csr = json.loads(base64.urlsafe_b64decode(payload + "=="))["csr"]
            if self.names != NAMES and self.stored.order:
                csr = base64url(signing_request(self.names, self.stored.order.key))
            self.chain = issue(csr)
        if path == "certificate":
            return web.Response(body=self.chain)
        links = ("newNonce", "newAccount", "newOrder", "finalize", "certificate")
        document = {
            **{link: self.url(link) for link in links},
            "status": "valid" if self.chain else "ready",
            "authorizations": [self.url("authorization")],
            "identifier": {"value": "a.org"},
            "challenges": [{"type": "http-01", "url": self.url("challenge"), "token": "t"}],
            **self.fields,
        }
        headers = {"Replay-Nonce": "n", "Location": self.url("order")}
        return web.json_response(document, headers=headers)

    async def renew(self) -> AcmeCertificate:
        """Return the certificate once its renewal has succeeded or failed."""
        proposer = Proposer(LocalConsensus(self.replica), self.replica)
        spec = ClusterSpec(acme=Acme(self.url("directory"), is_agreed=True))
        service = ServiceSpec("web", TaskSpec("host"), https=Https(NAMES, 80, is_automatic=True))
        await proposer.propose([
            PutCluster(Cluster(ClusterId("c"), spec, b"", b"", JoinTokens("", ""))),
            PutService(Service(ServiceId("s"), service)),
            PutCertificate(AcmeCertificate("a.org", credential=b"old")),
        ])  # fmt: skip
        loop = AcmeCertificates(self.replica, proposer, lambda: self.now, has_record=resolves)
        with self.replica.watch() as changed:
            async with asyncio.TaskGroup() as group, asyncio.timeout(DEADLINE_S):
                running = group.create_task(loop.run())
                while not self.stored.error and self.stored.credential == b"old":
                    await changed.wait()
                    changed.clear()
                    if not self.stored.error:  # skip the pause between two polls
                        self.now = max(self.now, self.stored.not_before)
                running.cancel()
        return self.stored

    async def assert_renewal_fails(self) -> None:
        found = await self.renew()
        assert found.credential == b"old"
        assert found.error.isprintable()
        assert len(found.error) <= 500
        assert self.now - DAY_S < found.next_attempt_at <= self.now + 7 * DAY_S
        assert self.victim_requests == 0


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[Server]:
    monkeypatch.setattr(control, "POLL_S", 0.001)
    made = Server()
    async with made.http, made.victim:
        yield made


async def test_honest_server_issues_a_certificate(server: Server) -> None:
    assert (await server.renew()).credential.endswith(server.chain)
    assert not server.stored.error


@pytest.mark.parametrize("path", ["directory", "newNonce", "newOrder", "finalize"])
@pytest.mark.parametrize("after", ["7200", "Thu, 02 Jan 2020 02:00:00 GMT"])
async def test_retry_after_is_stored_for_every_request(
    server: Server, path: str, after: str
) -> None:
    headers = {"Retry-After": after, "Date": "Thu, 02 Jan 2020 00:00:00 GMT"}
    server.responses[path] = web.Response(status=503, headers=headers)
    assert (await server.renew()).not_before == server.now + 7200


@given(st.text() | st.from_regex(r"\d\d? Jan \d+ \d+:\d+ ([+-]\d+|GMT)?", fullmatch=True))
def test_any_retry_after_is_a_delay(after: str) -> None:
    assert retry_after_s({"Retry-After": after, "Date": "Thu, 02 Jan 2020 00:00:00 GMT"}) >= 0


@pytest.mark.parametrize(
    "fields",
    [
        {"finalize": 5},
        {"finalize": "\ud800"},
        {"authorizations": None},
        {"challenges": [7]},
        {"newOrder": []},
        {"identifier": {"value": "other.org"}},
        {"status": "invalid", "error": {"detail": "x\nINFO forged\x1b[2J"}},
    ],
    ids=ascii,
)
async def test_malformed_document_is_a_recorded_failure(
    server: Server, fields: dict[str, object]
) -> None:
    server.fields = fields
    await server.assert_renewal_fails()


@pytest.mark.parametrize("token", ["x HTTP/1.1\r\n\r\nDELETE /", "t\n", "t" * 100_000], ids=len)
async def test_invalid_token_does_not_reach_nodes(server: Server, token: str) -> None:
    server.fields = {"challenges": [{"type": "http-01", "url": server.url("c"), "token": token}]}
    await server.assert_renewal_fails()
    assert server.stored.order is None


async def test_surplus_authorizations_are_rejected(server: Server) -> None:
    server.fields = {"authorizations": [server.url("authorization")] * 5}
    await server.assert_renewal_fails()


@pytest.mark.parametrize("link", ["newNonce", "newAccount", "newOrder", "finalize", "certificate"])
async def test_link_to_another_origin_is_not_followed(server: Server, link: str) -> None:
    server.fields[link] = str(server.victim.make_url(link))
    await server.assert_renewal_fails()


@pytest.mark.parametrize("path", ["directory", "newOrder"])
async def test_redirect_is_not_followed(server: Server, path: str) -> None:
    headers = {"Location": str(server.victim.make_url(path))}
    server.responses[path] = web.Response(status=307, headers=headers)
    await server.assert_renewal_fails()


async def test_deeply_nested_json_is_a_recorded_failure(server: Server) -> None:
    server.responses["newOrder"] = web.json_response(text="[" * 130_000)
    await server.assert_renewal_fails()


async def test_retry_after_is_bounded(server: Server) -> None:
    server.responses["newOrder"] = web.Response(status=429, headers={"Retry-After": "9" * 400})
    await server.assert_renewal_fails()


async def test_order_that_stays_pending_is_abandoned(server: Server) -> None:
    server.fields["status"], server.tick_s = "pending", 400.0
    await server.assert_renewal_fails()
    assert server.stored.order is None


@pytest.mark.parametrize("fault", ["key", "name", "expired", "not yet valid"])
async def test_unusable_certificate_does_not_replace_the_old(server: Server, fault: str) -> None:
    if fault == "key":
        server.chain = issue(base64url(signing_request(NAMES, new_key())))
    elif fault == "name":
        server.names = ("other.org",)
    else:
        server.now = EXPIRES_AT.timestamp() + 1 if fault == "expired" else 0.0
    await server.assert_renewal_fails()


async def test_backdated_certificate_is_not_renewed_in_a_loop(server: Server) -> None:
    server.now = EXPIRES_AT.timestamp() - DAY_S
    assert (await server.renew()).renew_at > server.now


async def test_directory_with_untrusted_certificate_is_rejected() -> None:
    pair = self_signed("localhost")
    impostor = TestServer(web.Application())
    await impostor.start_server(ssl=server_context(Credential(pair, pair), ProtocolMode.HTTP))
    async with impostor, aiohttp.ClientSession() as http:
        client = AcmeClient(http, Acme(str(impostor.make_url("/"))), new_key())
        with pytest.raises(aiohttp.ClientConnectorCertificateError):
            await client.new_order(NAMES)


@pytest.mark.parametrize("kind", ChallengeType)
@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("reply", [b"", b"x" * 200_000], ids=len)
async def test_probe_of_hostile_node_returns_false(
    monkeypatch: pytest.MonkeyPatch, kind: ChallengeType, reply: bytes, *, has_tls: bool
) -> None:
    def handle(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(reply)
        writer.transport.abort()

    pair = self_signed("a.org")
    tls = server_context(Credential(pair, pair), ProtocolMode.ACME) if has_tls else None
    async with await asyncio.start_server(handle, "127.0.0.1", 0, ssl=tls) as node:
        for name in ("PORT", "REDIRECT_PORT"):
            monkeypatch.setattr(probe, name, node.sockets[0].getsockname()[1])
        challenge = Challenge("a.org", "", FileId(""), self_signed("a.org"), kind)
        assert not await probe.answers_challenge("127.0.0.1", challenge)


async def test_probe_survives_close_in_the_last_handshake_segment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pair = self_signed("a.org")
    context = server_context(Credential(pair, pair), ProtocolMode.ACME)
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # the server sends the last message

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = context.wrap_bio(incoming, outgoing, server_side=True)
        with contextlib.closing(writer):
            while tls.version() is None and (data := await reader.read(65536)):
                incoming.write(data)
                with contextlib.suppress(ssl.SSLWantReadError):
                    tls.do_handshake()
                    tls.unwrap()
                writer.write(outgoing.read())

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as node:
        monkeypatch.setattr(probe, "PORT", node.sockets[0].getsockname()[1])
        challenge = Challenge("a.org", "", FileId(""), self_signed("a.org"))
        assert not await probe.answers_challenge("127.0.0.1", challenge)


_FIELDS = st.sampled_from(
    [
        "status",
        "authorizations",
        "finalize",
        "certificate",
        "identifier",
        "value",
        "challenges",
        "type",
        "url",
        "token",
        "error",
        "detail",
    ]
)
_VALUES = st.recursive(
    st.sampled_from([None, 1, "", "\ud800", "a.org", "valid", "invalid", "http-01"]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(_FIELDS, inner, max_size=3),
    max_leaves=5,
)


@given(st.dictionaries(_FIELDS, _VALUES, max_size=2))
def test_any_document_is_rejected_or_storable(fields: dict[str, Any]) -> None:
    response = AcmeResponse({
        "status": "pending", "authorizations": ["a"], "finalize": "f",
        "identifier": {"value": "a.org"},
        "challenges": [{"type": "http-01", "url": "u", "token": "t"}], **fields,
    }, location="order")  # fmt: skip

    class Fuzzed(Directory):
        async def new_order(self, names: tuple[str, ...], replaces: str = "") -> AcmeResponse:
            del replaces
            self.names = names
            return response

        async def post(self, url: str, body: dict[str, object] | None) -> AcmeResponse:
            del url, body
            return response

    try:
        placed = asyncio.run(
            place_order(Fuzzed(), AcmeCertificate("a.org"), 0.0, tuple(ChallengeType))
        )
    except AcmeError, ValueError:
        return
    changes = [PutCertificate(placed)]
    assert list(decode_changes(encode_changes(changes))) == changes
    assert placed.order is not None
    with contextlib.suppress(AcmeError, ValueError):
        asyncio.run(poll_order(Fuzzed(), placed, placed.order, 0.0))
