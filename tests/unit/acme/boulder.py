"""An ACME server that answers over HTTP as Boulder, the server of Let's Encrypt, does.

It verifies signatures and nonces, reuses pending orders, finalizes asynchronously, sends
`Retry-After`, and offers renewal information and profiles. Tests can make it lag, fail, revoke, or
require an external account binding as other CAs do. Every validation succeeds.
"""

import hmac
import json
from base64 import urlsafe_b64decode
from collections import defaultdict
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import count
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding

HOUR_S, DAY_S = 3600, 86400
LIFETIMES_S = {"classic": 90 * DAY_S, "shortlived": 160 * HOUR_S}
KEY_IDENTIFIER = bytes.fromhex("69885B6B87464041E1B37B847BA0AE2CDE01C8D4")
FIRST_SERIAL = 0x87654321
FIRST_ID = "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE"
"""The example of RFC 9773, appendix A, which has the two values above."""


class ProblemError(Exception):
    def __init__(self, status: int, kind: str, detail: str, retry_s: int = 0) -> None:
        super().__init__(detail)
        self.status, self.kind, self.retry_s = status, kind, retry_s


def not_found(detail: str = "Not found") -> ProblemError:
    """Return the answer of a database replica that lags."""
    return ProblemError(404, "malformed", detail)


@dataclass
class Order:
    name: str
    profile: str
    replaces: str
    status: str = "pending"
    issued_at: float = 0.0
    chain: bytes = b""


@dataclass(frozen=True)
class Request:
    endpoint: str
    at: float
    user_agent: str


class Boulder:
    """The server, with a clock that the test advances."""

    def __init__(self) -> None:
        app = web.Application()
        app.router.add_route("*", "/{endpoint}/{id:.*}", self._handle)
        self.http = TestServer(app)
        self.now = 1.8e9
        self.requests: list[Request] = []
        self.orders: list[Order] = []
        self.faults = defaultdict[str, list[ProblemError]](list)
        """The next answers, by endpoint."""
        self.external_accounts: dict[str, bytes] | None = None
        """The unused HMAC keys by key ID, if a binding is required."""
        self.offers_renewal_info = True
        self.window: tuple[float, float] | None = None
        """Replaces the suggested window of every certificate."""
        self.issuance_s = 3
        self._accounts: list[dict[str, str]] = []
        self.contacts: list[list[str]] = []
        """The contact addresses of each account."""
        self._nonces = set[str]()
        self._counter = count()

    def url(self, endpoint: str, number: object = "") -> str:
        return str(self.http.make_url(f"/{endpoint}/{number}"))

    def times(self, endpoint: str) -> list[float]:
        return [it.at for it in self.requests if it.endpoint == endpoint]

    async def _handle(self, request: web.Request) -> web.Response:
        endpoint, name = request.match_info["endpoint"], request.match_info["id"]
        self.requests.append(Request(endpoint, self.now, request.headers["User-Agent"]))
        try:
            payload, key = self._verified(request, await request.read())
            if self.faults[endpoint]:
                raise self.faults[endpoint].pop(0)
            if endpoint == "account" and not name:
                response = self._new_account(payload, key)
            else:
                response = getattr(self, f"_{endpoint}")(name, payload)
        except ProblemError as error:
            problem = {"type": f"urn:ietf:params:acme:error:{error.kind}", "detail": str(error)}
            response = web.json_response(
                problem, status=error.status, content_type="application/problem+json"
            )
            if error.retry_s:
                response.headers["Retry-After"] = str(error.retry_s)
        if request.method != "GET":
            response.headers["Replay-Nonce"] = nonce = str(next(self._counter))
            self._nonces.add(nonce)
        return response

    def _verified(self, request: web.Request, body: bytes) -> tuple[Any, Any]:
        """Return the payload of a JWS and the key that has signed it."""
        if request.method != "POST":
            return None, None
        jws = json.loads(body)
        header = json.loads(_decoded(jws["protected"]))
        assert header["url"] == str(request.url)
        if header["nonce"] not in self._nonces:
            raise ProblemError(400, "badNonce", "JWS has an invalid anti-replay nonce")
        self._nonces.remove(header["nonce"])
        key = header.get("jwk") or self._accounts[int(header["kid"].rpartition("/")[2])]
        point, signature = (
            b"\4" + _decoded(key["x"]) + _decoded(key["y"]),
            _decoded(jws["signature"]),
        )
        ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point).verify(
            encode_dss_signature(int.from_bytes(signature[:32]), int.from_bytes(signature[32:])),
            f"{jws['protected']}.{jws['payload']}".encode(),
            ec.ECDSA(hashes.SHA256()),
        )
        return json.loads(_decoded(jws["payload"]) or "null"), key

    def _directory(self, *_: object) -> web.Response:
        links = {"newNonce": "nonce", "newAccount": "account", "newOrder": "new_order"}
        document: dict[str, object] = {key: self.url(it) for key, it in links.items()}
        if self.offers_renewal_info:
            document["renewalInfo"] = self.url("renewal_info").rstrip("/")
        meta = {"profiles": dict.fromkeys(LIFETIMES_S, "")}
        return web.json_response({**document, "meta": meta, "Xk3q": "a random entry"})

    def _nonce(self, *_: object) -> web.Response:
        return web.Response()

    def _account(self, number: str, payload: dict[str, Any] | None) -> web.Response:
        if payload:
            self.contacts[int(number)] = _checked_contact(payload)
        return web.json_response({"status": "valid", "contact": self.contacts[int(number)]})

    def _new_account(self, payload: dict[str, Any], key: dict[str, str]) -> web.Response:
        if binding := payload.get("externalAccountBinding"):
            self._bind(binding, key)
        if key not in self._accounts:
            if payload.get("onlyReturnExisting"):
                raise ProblemError(400, "accountDoesNotExist", "No account exists with this key")
            if self.external_accounts is not None and not binding:
                raise ProblemError(400, "externalAccountRequired", "A binding is required")
            self.contacts.append(_checked_contact(payload))
            self._accounts.append(key)
        location = {"Location": self.url("account", self._accounts.index(key))}
        return web.json_response({"status": "valid"}, headers=location)

    def _bind(self, jws: dict[str, str], key: dict[str, str]) -> None:
        header = json.loads(_decoded(jws["protected"]))
        assert header == {"alg": "HS256", "kid": header["kid"], "url": self.url("account")}
        assert json.loads(_decoded(jws["payload"])) == key
        secret = (self.external_accounts or {}).pop(header["kid"], b"")
        expected = hmac.digest(secret, f"{jws['protected']}.{jws['payload']}".encode(), "sha256")
        if _decoded(jws["signature"]) != expected:
            raise ProblemError(403, "unauthorized", "The binding is invalid or was used before")

    def _new_order(self, _: str, payload: dict[str, Any]) -> web.Response:
        (identifier,) = payload["identifiers"]
        order = Order(
            identifier["value"], payload.get("profile", "classic"), payload.get("replaces", "")
        )
        if order.profile not in LIFETIMES_S:
            raise ProblemError(400, "invalidProfile", "not a recognized profile name")
        if order.replaces and any(it.replaces == order.replaces for it in self.orders):
            raise ProblemError(409, "alreadyReplaced", "it already has a replacement order")
        reusable = (it for it in self.orders if it.status in ("pending", "ready"))
        if not any(it.name == order.name for it in reusable):
            self.orders.append(order)
        number = max(at for at, it in enumerate(self.orders) if it.name == order.name)
        response = self._order(str(number))
        response.set_status(201)
        response.headers["Location"] = self.url("order", number)
        return response

    def _order(self, number: str, _: object = None) -> web.Response:
        order = self.orders[int(number)]
        if order.status == "processing" and self.now >= order.issued_at:
            order.status = "valid"
        document = {
            "status": order.status,
            "authorizations": [self.url("authorization", number)],
            "finalize": self.url("finalize", number),
        }
        if order.status == "valid":
            document["certificate"] = self.url("certificate", number)
        headers = {"Retry-After": "3"} if order.status == "processing" else {}
        return web.json_response(document, headers=headers)

    def _authorization(self, number: str, _: object) -> web.Response:
        order, url = self.orders[int(number)], self.url("challenge", number)
        kinds = ("dns-account-01", "http-01", "dns-01", "tls-alpn-01")
        return web.json_response({
            "status": "pending" if order.status == "pending" else "valid",
            "identifier": {"type": "dns", "value": order.name},
            "challenges": [{"type": it, "url": url, "token": "t" * 43} for it in kinds],
        })  # fmt: skip

    def _challenge(self, number: str, payload: object) -> web.Response:
        order = self.orders[int(number)]
        status = "pending" if order.status == "pending" else "valid"
        if payload is not None and order.status == "pending":
            order.status = "ready"
        return web.json_response({"status": status})

    def _finalize(self, number: str, payload: dict[str, str]) -> web.Response:
        order = self.orders[int(number)]
        if order.status != "ready":
            raise ProblemError(403, "orderNotReady", "Order's status is not acceptable")
        begins_at = self.now - HOUR_S
        certificate = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([]))
            .issuer_name(x509.Name.from_rfc4514_string("CN=E1"))
            .public_key(x509.load_der_x509_csr(_decoded(payload["csr"])).public_key())
            .serial_number(FIRST_SERIAL + int(number))
            .not_valid_before(_time(begins_at))
            .not_valid_after(_time(begins_at + LIFETIMES_S[order.profile]))
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(order.name)]), critical=True)
            .add_extension(x509.AuthorityKeyIdentifier(KEY_IDENTIFIER, None, None), critical=False)
            .sign(ec.generate_private_key(ec.SECP384R1()), hashes.SHA384())
        )
        order.chain = certificate.public_bytes(Encoding.PEM)
        order.status, order.issued_at = "processing", self.now + self.issuance_s
        return self._order(number)

    def _certificate(self, number: str, _: object) -> web.Response:
        chain = self.orders[int(number)].chain
        return web.Response(body=chain, content_type="application/pem-certificate-chain")

    def _renewal_info(self, name: str, _: object) -> web.Response:
        issuer, serial = map(_decoded, name.split("."))
        assert issuer == KEY_IDENTIFIER
        order = self.orders[int.from_bytes(serial, signed=True) - FIRST_SERIAL]
        begins_at = x509.load_pem_x509_certificate(order.chain).not_valid_before_utc.timestamp()
        lifetime_s = LIFETIMES_S[order.profile]
        ideal = begins_at + lifetime_s * (1 / 2 if order.profile == "shortlived" else 2 / 3)
        start, end = self.window or (ideal - lifetime_s / 100, ideal + lifetime_s / 100)
        window = {"start": f"{_time(start):%FT%TZ}", "end": f"{_time(end):%FT%TZ}"}
        headers = {"Retry-After": str(5 * HOUR_S)}
        return web.json_response({"suggestedWindow": window}, headers=headers)


def _checked_contact(payload: dict[str, Any]) -> list[str]:
    if any(it.endswith("@example.com") for it in payload["contact"]):
        raise ProblemError(400, "invalidContact", "contact email has forbidden domain")
    return payload["contact"]


def _decoded(text: str) -> bytes:
    return urlsafe_b64decode(f"{text}==")


def _time(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)
