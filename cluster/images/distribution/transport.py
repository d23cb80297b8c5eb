"""Sends HTTP requests to one registry or mirror: TLS, proxies, authentication and redirects.

Invariants: a token goes only to the origin that asked for it. A login goes only to the registry
that it belongs to, and to the token server which that registry names. The target of a redirect
gets an anonymous token, as in containerd.

Source: the token authentication and OAuth 2 specifications of github.com/distribution/distribution.
"""

import asyncio
import base64
import math
import os
import ssl
from collections.abc import AsyncGenerator, Generator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from http import HTTPStatus
from typing import NamedTuple

import aiohttp
from yarl import URL

from cluster.formats.images.reference import HUB, registry_domain
from cluster.images.distribution.framing import MESSAGE_BYTES_MAX
from cluster.images.distribution.messages import Cause, Credentials, Endpoint, Purpose, Settings
from cluster.images.distribution.proxies import proxy_for
from cluster.images.distribution.responses import (
    RequestError,
    read_challenges_untrusted,
    read_error_untrusted,
    read_token_untrusted,
)
from dataplane.memfd import memfd_create

REDIRECTS_MAX = 10
_LOGINS_MAX = 3
"""Maximum number of origins whose challenges are answered for one request."""
_TOKEN_USE = 0.9
"""The part of its lifetime in which a token is used. Not every registry challenges an old one."""
_REDIRECTS = (301, 302, 303, 307, 308)
_DOCUMENT_BYTES_MAX = MESSAGE_BYTES_MAX // 2
_ERROR_BYTES_MAX = 64 * 1024
_KEY_ALERTS = (
    "TLSV13_ALERT_CERTIFICATE_REQUIRED", "TLSV1_ALERT_UNKNOWN_CA", "SSLV3_ALERT_BAD_CERTIFICATE",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED",
)  # fmt: skip
_HUB_HOST = "registry-1.docker.io"


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request that can be sent again."""

    method: str
    url: URL
    headers: Mapping[str, str] = field(default_factory=dict)
    body: object = None
    is_transfer: bool = False
    """Whether it carries a blob. The caller then limits the time."""


class _Origin(NamedTuple):
    """An origin as in RFC 6454. Unlike yarl's, it ignores case and a default port."""

    scheme: str
    host: str
    port: int | None

    @classmethod
    def of(cls, url: URL) -> _Origin:
        return cls(url.scheme, (url.raw_host or "").lower(), url.port)


@dataclass(frozen=True, slots=True)
class _Authorization:
    """The `Authorization` header for one origin."""

    header: str
    challenge: Mapping[str, str] = field(default_factory=dict)
    """The parameters with which to request a new token."""
    renew_at: float = math.inf


class Transport:
    """The connection to one endpoint. Methods raise `RequestError`."""

    def __init__(self, settings: Settings, endpoint: Endpoint) -> None:
        """Load the endpoint's client keys, which needs /proc."""
        self.endpoint = endpoint
        self._settings = settings
        domain = endpoint.reference.domain
        is_own = registry_domain(domain) == registry_domain(settings.target.reference.domain)
        self._credentials = settings.target.credentials if is_own else Credentials()
        self.withholds_login = bool(settings.target.credentials) and not is_own
        self._host = _HUB_HOST if domain == HUB else domain
        self._base: URL | None = None
        self._authorizations: dict[_Origin, _Authorization] = {}
        self._responders: set[_Origin] = set()
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._key_error = ""
        for content in endpoint.client_keys:
            with os.fdopen(memfd_create("key"), "wb", buffering=0) as file:
                file.write(content)
                try:
                    self._context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")
                except ssl.SSLError as error:
                    self._key_error = f"invalid client certificate in certs.d/{domain}: {error}"

    async def url(self, path: str) -> URL:
        """Return the URL of a path below /v2/. The first call finds the scheme, and logs in."""
        if self._key_error:
            raise RequestError(Cause.OTHER, self._key_error)
        if self._base is None:
            self._base = await self._find_base()
        return self._base.with_path(f"/v2/{path}")

    @asynccontextmanager
    async def open(self, request: Request) -> AsyncGenerator[aiohttp.ClientResponse]:
        """Yield the successful response to a request. Each origin may challenge it once."""
        assert self._base is not None  # noqa: S101  (the request's URL comes from `url`)
        own, answered = _Origin.of(self._base), set[_Origin]()
        for origin, old in list(self._authorizations.items()):
            if old.renew_at <= asyncio.get_running_loop().time():
                await self._request_token(origin, old.challenge, is_own=origin == own)
        while True:
            async with self._follow(request, self._authorizations) as response:
                if response.status < HTTPStatus.MULTIPLE_CHOICES:
                    yield response
                    return
                error, origin = await _error_of(response), _Origin.of(response.url)
            is_new = origin not in answered and len(answered) < _LOGINS_MAX
            if error.cause is Cause.UNAUTHORIZED and is_new:
                answered.add(origin)
                if await self._log_in(response, _challenges_of(response), is_own=origin == own):
                    continue
            if request.is_transfer and origin != own and error.cause is not Cause.LIMITED:
                text = f"{origin.host} responded with HTTP status {response.status}"
                raise RequestError(Cause.OTHER, text, error.retry_after_s)  # a CDN judges no login
            raise error

    async def _find_base(self) -> URL:
        """Try TLS and then, for an insecure endpoint, plain HTTP. Calls may be concurrent."""
        with _translated(self._host, is_retried=False):
            secure, plain = URL(f"https://{self._host}"), URL(f"http://{self._host}")
        if _Origin.of(secure) in self._responders or not self._responders:
            try:
                return await self._ping(secure)
            except RequestError as error:
                has_tls = _Origin.of(secure) in self._responders
                is_port_silent = error.cause is Cause.SILENT and secure.port == plain.port
                if has_tls or is_port_silent or not self.endpoint.is_insecure:
                    raise
        return await self._ping(plain)

    async def _ping(self, base: URL) -> URL:
        """Answer the challenge of /v2/. Without a login, some registries hide a private image."""
        async with self._follow(Request("GET", base.with_path("/v2/")), {}) as response:
            error = await _error_of(response)
        if error.cause is Cause.UNAUTHORIZED and _Origin.of(response.url) == _Origin.of(base):
            challenges = _challenges_of(response)
            challenges.get("bearer", {}).pop("scope", None)  # GHCR's is a placeholder
            await self._log_in(response, challenges, is_own=True)
        elif error.retry_after_s is not None:
            raise error
        return base

    async def _log_in(
        self,
        rejection: aiohttp.ClientResponse,
        challenges: Mapping[str, Mapping[str, str]],
        *,
        is_own: bool,
    ) -> bool:
        """Answer a challenge, and return whether a request is worth another attempt."""
        origin, login = _Origin.of(rejection.url), self._credentials if is_own else Credentials()
        if "bearer" in challenges and login.registrytoken:
            answer = _Authorization(f"Bearer {login.registrytoken}")
        elif "realm" in challenges.get("bearer", {}):
            await self._request_token(origin, challenges["bearer"], is_own=is_own)
            return True
        elif "basic" in challenges and login.username:
            answer = _basic(login)
        else:
            return False
        self._authorizations[origin] = answer
        return answer.header != rejection.request_info.headers.get("Authorization")

    async def _request_token(
        self, origin: _Origin, challenge: Mapping[str, str], *, is_own: bool
    ) -> None:
        """Get a new bearer token for an origin."""
        login = self._credentials if is_own else Credentials()
        with _translated(origin.host, is_retried=False):
            realm = URL(challenge["realm"])
            server = realm.origin()
        if login and realm.scheme != "https" and not self.endpoint.is_insecure:
            raise RequestError(
                Cause.OTHER,
                f"refusing to send the login to the token server {server} without TLS. To allow "
                "it, set `insecure = true` for the registry in registries.conf",
            )
        fields = {"service": challenge["service"]} if "service" in challenge else {}
        scopes = self._scopes(challenge.get("scope", "").split(), is_own=is_own)
        if login.identitytoken:
            fields |= {"scope": " ".join(scopes)} if scopes else {}
            grant = {"grant_type": "refresh_token", "refresh_token": login.identitytoken}
            request = Request("POST", realm, body={**fields, **grant, "client_id": "hivewire"})
        else:
            fields |= {"account": login.username} if login.username else {}
            request = Request("GET", realm.update_query(fields).extend_query(scope=scopes))
        has_password = login.username and not login.identitytoken
        authorizations = {_Origin.of(realm): _basic(login)} if has_password else {}
        requested_at = asyncio.get_running_loop().time()
        async with self._follow(request, authorizations) as response:
            if response.status != HTTPStatus.OK:
                error = await _error_of(response)
                if login.identitytoken and error.status == HTTPStatus.BAD_REQUEST:  # RFC 6749, 5.2
                    error.cause = Cause.UNAUTHORIZED
                raise error
            token, lifetime_s = read_token_untrusted(await read_document(response))
        renew_at = requested_at + lifetime_s * _TOKEN_USE
        self._authorizations[origin] = _Authorization(f"Bearer {token}", challenge, renew_at)

    def _scopes(self, challenged: list[str], *, is_own: bool) -> list[str]:
        """Return the scopes of a token. A reverse proxy may give the repository another name."""
        purpose = self._settings.target.purpose
        if purpose is Purpose.LOGIN or not is_own:
            return challenged
        resource = f"repository:{self.endpoint.reference.path}:"
        actions = "pull" if purpose is Purpose.PULL else "pull,push"
        return [resource + actions, *(it for it in challenged if not it.startswith(resource))]

    @asynccontextmanager
    async def _follow(
        self, request: Request, authorizations: Mapping[_Origin, _Authorization]
    ) -> AsyncGenerator[aiohttp.ClientResponse]:
        """Yield the response after any redirects. Each origin gets only its own authorization."""
        target = self._settings.target
        for _ in range(REDIRECTS_MAX):
            limit_s = target.response_s if self._responders else target.first_response_s
            with _translated(request.url.host or "", is_retried=bool(self._responders)):
                origin = _Origin.of(request.url)
                async with (
                    asyncio.timeout(None if request.is_transfer else limit_s) as timeout,
                    self._send(request, authorizations.get(origin)) as response,
                ):
                    self._responders.add(origin)
                    if not request.is_transfer:
                        timeout.reschedule(asyncio.get_running_loop().time() + target.response_s)
                    if response.status not in _REDIRECTS:
                        yield response
                        return
                    request = replace(request, url=location_of(response))
                    if isinstance(request.body, dict) and _Origin.of(request.url) != origin:
                        raise RequestError(Cause.OTHER, "the token server redirects to another")
        raise RequestError(Cause.OTHER, f"stopped after {REDIRECTS_MAX} redirects")

    @asynccontextmanager
    async def _send(
        self, request: Request, authorization: _Authorization | None
    ) -> AsyncGenerator[aiohttp.ClientResponse]:
        url = request.url
        proxy = proxy_for(self._settings.proxies, url.scheme, url.host or "", url.port or 0)
        if proxy and URL(proxy).scheme not in ("http", "https"):
            text = f"unsupported {url.scheme.upper()}_PROXY: expected an http:// or https:// URL"
            raise RequestError(Cause.OTHER, text)
        async with self._session.request(
            request.method,
            url,
            headers={
                **request.headers,
                **({"Authorization": authorization.header} if authorization else {}),
            },
            data=request.body,
            allow_redirects=False,
            proxy=proxy,
        ) as response:
            yield response

    @cached_property
    def _session(self) -> aiohttp.ClientSession:
        context = self._context
        if self.endpoint.is_insecure:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        else:
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in Go
            for certificate in (*self._settings.authorities, *self.endpoint.authorities):
                with suppress(ssl.SSLError, ValueError):  # Go skips an invalid one too
                    context.load_verify_locations(cadata=certificate.decode("ascii"))
        # Tinyproxy closes a plain connection after one response, and does not announce it.
        is_closed = self.endpoint.is_insecure and bool(self._settings.proxies.get("http"))
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(
                ssl=context, resolver=aiohttp.ThreadedResolver(), force_close=is_closed
            ),
            headers={"User-Agent": "hivewire", "Accept-Encoding": "identity"},
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(connect=self._settings.target.response_s),
            auto_decompress=False,
            read_bufsize=512 * 1024,
            max_field_size=_ERROR_BYTES_MAX,  # signed URLs are long
        )


def location_of(response: aiohttp.ClientResponse) -> URL:
    """Return the `Location` of a response as it is, because it may be signed."""
    return response.url.join(URL(response.headers.get("Location", ""), encoded=True))


async def read_document(response: aiohttp.ClientResponse) -> bytes:
    """Return a manifest or a token response, or raise `RequestError` if it is too large."""
    content = await _read_start(response, _DOCUMENT_BYTES_MAX + 1)
    if len(content) > _DOCUMENT_BYTES_MAX:
        text = f"the response is too large: expected at most {_DOCUMENT_BYTES_MAX} bytes"
        raise RequestError(Cause.OTHER, text)
    return content


async def _read_start(response: aiohttp.ClientResponse, size_bytes: int) -> bytes:
    try:
        return await response.content.readexactly(size_bytes)
    except asyncio.IncompleteReadError as shorter:
        return shorter.partial


async def _error_of(response: aiohttp.ClientResponse) -> RequestError:
    body = await _read_start(response, _ERROR_BYTES_MAX)
    return read_error_untrusted(response.status, response.headers, body)


def _challenges_of(response: aiohttp.ClientResponse) -> dict[str, dict[str, str]]:
    return read_challenges_untrusted(", ".join(response.headers.getall("WWW-Authenticate", ())))


def _basic(login: Credentials) -> _Authorization:
    pair = base64.b64encode(f"{login.username}:{login.password}".encode())
    return _Authorization(f"Basic {pair.decode()}")


@contextmanager
def _translated(host: str, *, is_retried: bool) -> Generator[None]:
    """Convert aiohttp's errors. Some of their messages would show a signed URL or a proxy's login.

    Args:
        is_retried: Whether a failure to connect is transient, because the server has responded.
    """
    try:
        yield
    except TimeoutError:
        raise RequestError(Cause.SILENT, f"{host} does not respond") from None
    except aiohttp.ClientConnectorCertificateError as error:
        reason = getattr(error.certificate_error, "verify_message", "")
        raise RequestError(
            Cause.OTHER,
            f"failed to verify the certificate of {error.host}: {reason}. For a private CA, put "
            "its certificate in /etc/docker/certs.d/REGISTRY/ca.crt on each node",
        ) from None
    except aiohttp.ClientSSLError as error:
        raise RequestError(
            Cause.OTHER,
            f"TLS handshake with {error.host} failed: {error.os_error}. For a registry without "
            "TLS, set `insecure = true` in /etc/containers/registries.conf on each node",
        ) from None
    except aiohttp.ClientConnectorError as error:
        number = error.os_error.errno or 0
        reason = os.strerror(number) if number > 0 else error.os_error.strerror or "connection lost"
        is_transient = is_retried or isinstance(error.os_error, ConnectionResetError)
        text = f"failed to connect to {error.host}:{error.port}: {reason.lower()}"
        raise RequestError(Cause.OTHER, text, 0 if is_transient else None) from None
    except aiohttp.ClientHttpProxyError as error:
        text = f"the proxy refuses to connect to {host}: HTTP status {error.status}"
        delay_s = read_error_untrusted(error.status, {}, b"").retry_after_s
        raise RequestError(Cause.OTHER, text, delay_s) from None
    except (aiohttp.ClientConnectionError, aiohttp.ClientPayloadError, OSError) as error:
        # In TLS 1.3, a server judges the client's certificate after the handshake.
        if isinstance(error.__cause__, ssl.SSLError) and error.__cause__.reason in _KEY_ALERTS:
            raise RequestError(
                Cause.OTHER,
                f"{host} needs a valid client certificate: put client.cert and client.key in "
                "/etc/docker/certs.d/REGISTRY/ on each node",
            ) from None
        raise RequestError(Cause.OTHER, f"the connection to {host} was lost", 0) from None
    except aiohttp.ClientError, ValueError:
        raise RequestError(Cause.OTHER, f"invalid response or URL of {host}") from None
