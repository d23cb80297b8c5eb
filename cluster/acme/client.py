"""Sends signed requests to an ACME server (RFC 8555, sections 6 and 7.3).

The server identifies an account by its key, so the account key is the only state to store.

Invariant: every request goes to the scheme, host and port of the configured ACME directory URL, and
redirects are never followed. A malicious server therefore cannot make the manager send requests to
hosts on its internal network, or to another CA at which the same account key is registered.
"""

import json
import ssl
from base64 import b64encode
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote_to_bytes, urlsplit
from urllib.request import getproxies, proxy_bypass

import aiohttp

from cluster.acme.crypto import account_binding, public_jwk, signed
from cluster.acme.renewal_info import RenewalInfo
from cluster.acme.resources import Directory, parse_untrusted
from cluster.acme.steps import RATE_LIMITED, AcmeError, AcmeResponse
from cluster.aio.http_body import read_limited
from cluster.model.cluster import Acme
from cluster.model.version import VERSION

NONCES_MAX = 10
"""Maximum number of times that one ACME request is sent.

Each request carries an anti-replay nonce. If the server rejects the nonce, the request is sent
again with a new one (RFC 8555, section 6.5).
"""
REQUEST_S_MAX = 30.0
RESPONSE_BYTES_MAX = 128 * 1024
REQUEST_ERRORS = (aiohttp.ClientError, OSError, TimeoutError, ValueError, LookupError)
"""Errors raised when the ACME server is unreachable or its response violates RFC 8555."""
_USER_AGENT = f"hivewire/{VERSION} aiohttp/{aiohttp.__version__}"
_TRANSIENT = frozenset({"serverInternal", "badNonce", "accountDoesNotExist"})
"""Boulder reads from database replicas, which may lack the account that it has just created."""
_REMEDIES = {
    "externalAccountRequired": (
        "`hivewire swarm update --acme-eab-kid ID --acme-eab-hmac-key-file FILE`"
    ),
    "invalidContact": "`hivewire swarm update --acme-mail ADDRESS`",
    "invalidProfile": "`hivewire swarm update --acme-profile NAME`",
}
"""The command that corrects each problem type."""


class AcmeClient:
    """An HTTP client for one account on one ACME server. Implements `steps.AcmeAccount`."""

    def __init__(
        self, http: aiohttp.ClientSession, settings: Acme, key: bytes, trusted: str = ""
    ) -> None:
        """Initialize the client. The account is registered on the first request.

        Args:
            http: The HTTP session to use.
            settings: Directory URL, contact address and optional CA certificate of the server.
            key: The account's private key, in PEM format.
            trusted: CA certificates in PEM format, which replace the host's unless `settings` has
                one.

        Raises:
            OSError: If the CA certificate in `settings` is invalid.
        """
        self.settings = settings
        self.account_key = key
        self._http = http
        self._tls = tls_context(settings.ca_certificate or trusted)
        self._proxy, self._proxy_headers = _proxy_for(settings.directory)
        self._directory: Directory | None = None
        self._account = self._nonce = ""

    async def new_order(self, names: tuple[str, ...], replaces: str = "") -> AcmeResponse:
        """Create an order for the DNS names, which renews the certificate with the given ID."""
        await self._register()
        directory = await self._get_directory()
        body: dict[str, object] = {"identifiers": [{"type": "dns", "value": it} for it in names]}
        if self.settings.profile:
            body["profile"] = self.settings.profile
        if replaces and directory.renewal_info:
            # This exempts a renewal from rate limits. The server refuses it if an abandoned order
            # has named the same certificate, or if another account or CA has issued that.
            try:
                return await self._post(directory.new_order, {**body, "replaces": replaces})
            except AcmeError as error:
                if error.retry_s or error.kind == RATE_LIMITED:
                    raise
        return await self._post(directory.new_order, body)

    async def renewal_info(self, certificate_id: str) -> tuple[RenewalInfo, float] | None:
        """Return a certificate's renewal information and `Retry-After`, if the server offers it."""
        url = (await self._get_directory()).renewal_info
        if not url:
            return None
        async with self._request("GET", f"{url.rstrip('/')}/{certificate_id}") as response:
            data = await _read(response)
            if not response.ok:
                raise _problem_error(response, data)
            return parse_untrusted(_document(data), RenewalInfo), retry_after_s(response.headers)

    async def post(self, url: str, body: dict[str, object] | None) -> AcmeResponse:
        """Send a signed POST request to `url`, or a POST-as-GET request if `body` is None."""
        await self._register()
        return await self._post(url, body)

    async def update_contact(self) -> None:
        """Replace the contact address of the account, if the server has another."""
        await self._register()
        known = (await self._post(self._account, None)).document.get("contact") or []
        if known != self._contact():
            await self._post(self._account, {"contact": self._contact()})

    def _contact(self) -> list[str]:
        return [f"mailto:{self.settings.mail}"] if self.settings.mail else []

    async def _get_directory(self) -> Directory:
        if self._directory is None:
            async with self._request("GET", self.settings.directory) as response:
                response.raise_for_status()
                self._directory = parse_untrusted(_document(await _read(response)), Directory)
        return self._directory

    async def _register(self) -> None:
        """Look up or create the account, unless already done."""
        if self._account:
            return
        settings, url = self.settings, (await self._get_directory()).new_account
        contact = self._contact()
        body: dict[str, object] = {"termsOfServiceAgreed": settings.is_agreed, "contact": contact}
        if settings.eab_key_id:
            # A binding may be valid only once, so it is not sent for an account that exists.
            try:
                self._account = (await self._post(url, {"onlyReturnExisting": True})).location
            except AcmeError as error:
                if error.retry_s:
                    raise
            else:
                return
            body["externalAccountBinding"] = account_binding(
                self.account_key, url, settings.eab_key_id, settings.eab_hmac_key
            )
        self._account = (await self._post(url, body)).location

    async def _post(self, url: str, body: dict[str, object] | None) -> AcmeResponse:
        payload = b"" if body is None else json.dumps(body).encode()
        key_header: dict[str, object] = (
            {"kid": self._account} if self._account else {"jwk": public_jwk(self.account_key)}
        )
        problem = AcmeError("badNonce", "")
        for _ in range(NONCES_MAX):
            header: dict[str, object] = {
                "alg": "ES256",
                "nonce": await self._take_nonce(),
                "url": url,
                **key_header,
            }
            jws = json.dumps(signed(self.account_key, header, payload))
            async with self._request("POST", url, jws) as response:
                self._nonce = response.headers.get("Replay-Nonce", "")
                data = await _read(response)
                if response.status < HTTPStatus.BAD_REQUEST:
                    document = _document(data) if "json" in response.content_type else {}
                    location = response.headers.get("Location", "")
                    return AcmeResponse(document, data, location, retry_after_s(response.headers))
                problem = _problem_error(response, data)
            if problem.kind != "badNonce":
                raise problem
        raise problem

    async def _take_nonce(self) -> str:
        """Return an unused nonce, fetching one if necessary."""
        nonce, self._nonce = self._nonce, ""
        if not nonce:
            async with self._request("HEAD", (await self._get_directory()).new_nonce) as response:
                response.raise_for_status()
                nonce = response.headers["Replay-Nonce"]
        return nonce

    def _request(
        self, method: str, url: str, jws: str | None = None
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        if _origin(url) != _origin(self.settings.directory):
            raise ValueError(
                f"invalid ACME URL {url!r}: expected the same scheme, host and port as the "
                "configured ACME directory URL"
            )
        headers = {"Accept-Encoding": "identity", "User-Agent": _USER_AGENT}
        if jws is not None:
            headers["Content-Type"] = "application/jose+json"
        return self._http.request(
            method,
            url,
            data=jws,
            headers=headers,
            ssl=self._tls,
            proxy=self._proxy,
            proxy_headers=self._proxy_headers,
            allow_redirects=False,
            auto_decompress=False,
        )


def tls_context(ca_certificates: str) -> ssl.SSLContext:
    """Return a client context that trusts the given PEM certificates, or else the host's.

    Raises:
        OSError: If the text is not empty, and OpenSSL cannot read certificates from it.
    """
    # `cadata` must be ASCII, which a byte order mark or a bundle's comments are not.
    text = ca_certificates.removeprefix("\ufeff").encode("ascii", "replace").decode()
    context = ssl.create_default_context(cadata=text or None)
    # Python's default rejects roots that curl and Go accept, such as from `openssl req -x509`.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def as_acme_error(error: Exception, settings: Acme) -> AcmeError:
    """Convert one of `REQUEST_ERRORS` to a transient error. An `AcmeError` is returned as it is."""
    if isinstance(error, AcmeError):
        return error
    headers = error.headers if isinstance(error, aiohttp.ClientResponseError) else None
    detail = str(error) or type(error).__name__
    retry_s = retry_after_s(headers or {})
    return AcmeError(settings.directory, detail, retry_s=retry_s, is_transient=True)


def retry_after_s(headers: Mapping[str, str]) -> float:
    """Return the delay that a response requests with `Retry-After`, or 0 (RFC 9110, 10.2.3)."""
    after = headers.get("Retry-After", "")
    if after.isdecimal():
        return float(after)
    try:
        delay = parsedate_to_datetime(after) - parsedate_to_datetime(headers.get("Date", ""))
    except ValueError, TypeError, OverflowError:
        return 0.0
    return max(0.0, delay.total_seconds())


def _proxy_for(url: str) -> tuple[str | None, dict[str, str]]:
    """Return the proxy that the environment names for a URL, if any, and the headers for it.

    aiohttp's `trust_env` would also send the passwords in `~/.netrc` to the server and the proxy.
    The proxy's own password is removed from its URL, which appears in error messages.
    """
    parts = urlsplit(url)
    named = getproxies().get(parts.scheme)
    if not named or proxy_bypass(parts.hostname or ""):
        return None, {}
    scheme, _, rest = named.rpartition("://")
    credentials, _, address = rest.rpartition("@")
    token = b64encode(unquote_to_bytes(credentials)).decode()
    headers = {"Proxy-Authorization": f"Basic {token}"} if credentials else {}
    return f"{scheme or 'http'}://{address}", headers


def _origin(url: str) -> tuple[str, str]:
    parts = urlsplit(url)
    return parts.scheme, parts.netloc.lower().removesuffix(":443")


async def _read(response: aiohttp.ClientResponse) -> bytes:
    if HTTPStatus.MULTIPLE_CHOICES <= response.status < HTTPStatus.BAD_REQUEST:
        target = response.headers.get("Location", "")
        raise ValueError(
            f"invalid ACME response: the server redirected to {target!r}, but redirects are not "
            "allowed"
        )
    data = await read_limited(response, RESPONSE_BYTES_MAX)
    if data is None:
        raise ValueError(f"invalid ACME response: more than {RESPONSE_BYTES_MAX} bytes")
    return data


def _document(data: bytes) -> dict[str, Any]:
    """Parse a JSON object. Raises ValueError for any other input."""
    try:
        document = json.loads(data)
    except RecursionError:
        raise ValueError("invalid ACME response: JSON is nested too deeply") from None
    if not isinstance(document, dict):
        raise ValueError("invalid ACME response: expected a JSON object")  # noqa: TRY004
    return document


def _problem_error(response: aiohttp.ClientResponse, data: bytes) -> AcmeError:
    """Convert the server's problem document (RFC 7807) to an exception."""
    try:
        problem = _document(data)
    except ValueError:
        problem = {}
    kind = str(problem.get("type", response.status)).rpartition(":")[2]
    if response.status == HTTPStatus.TOO_MANY_REQUESTS:
        kind = RATE_LIMITED
    detail = str(problem.get("detail", response.reason))
    if kind in _REMEDIES:
        detail += f". Run {_REMEDIES[kind]}"
    return AcmeError(
        kind,
        detail,
        retry_s=retry_after_s(response.headers),
        is_transient=response.status >= HTTPStatus.INTERNAL_SERVER_ERROR or kind in _TRANSIENT,
        is_missing=response.status == HTTPStatus.NOT_FOUND,
    )
