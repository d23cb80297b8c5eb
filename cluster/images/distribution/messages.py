"""The messages between a daemon and its sandboxed registry client (pure).

The client first gets `Settings`, and then one `Call` at a time. It answers with any number of
`Data`, and then `Done` or `Failure`. Its replies are as untrusted as a registry.
"""

import enum

import msgspec

from cluster.formats.images.reference import Reference

STALLED_S = 120.0
"""Time without any data after which the transfer of a blob fails."""


class Credentials(msgspec.Struct, frozen=True):
    """Registry credentials, as sent in Docker's X-Registry-Auth header."""

    username: str = ""
    password: str = ""
    identitytoken: str = ""
    """An OAuth 2 refresh token."""
    registrytoken: str = ""
    """A bearer token that the registry accepts as it is."""
    serveraddress: str = ""

    def __bool__(self) -> bool:
        return bool(self.username or self.identitytoken or self.registrytoken)


class Purpose(enum.Enum):
    """The use of a client. Only a pull follows mirrors."""

    PULL = "pull"
    PUSH = "push"
    LOGIN = "login"


class Target(msgspec.Struct, frozen=True):
    """The one image that a client works on."""

    reference: Reference
    credentials: Credentials
    purpose: Purpose
    first_response_s: float
    """Time after which a server that has never responded counts as silent."""
    response_s: float
    """The same for later requests, except those that transfer a blob."""
    files: dict[str, str] = {}
    """The absolute paths of the blobs to push, by digest."""


class Endpoint(msgspec.Struct, frozen=True):
    """A registry or a mirror."""

    reference: Reference
    """The image's name there."""
    is_insecure: bool = False
    """Whether to accept any certificate, and plain HTTP."""
    authorities: tuple[bytes, ...] = ()
    """Further CA certificates, in PEM format."""
    client_keys: tuple[bytes, ...] = ()
    """Client certificates, each followed by its private key, in PEM format."""
    omission: str = ""
    """Why its certificates could not be read, or empty."""


class Settings(msgspec.Struct, frozen=True):
    """All that a client knows about its host."""

    target: Target
    endpoints: tuple[Endpoint, ...]
    """The mirrors, and then the registry."""
    authorities: tuple[bytes, ...]
    """The host's CA certificates, in PEM format."""
    proxies: dict[str, str]
    """The values of the proxy variables, by their prefix: `http`, `https` and `no`."""


class _Message(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    pass


class Resolve(_Message, frozen=True):
    """Check access to the image with HEAD. `Done` has its digest, and its content after a GET."""


class GetManifest(_Message, frozen=True):
    """Request a manifest or an index, which Docker Hub counts. `Done` has its content."""

    digest: str


class GetBlobs(_Message, frozen=True):
    """Download blobs concurrently. Each arrives as `Data`, and ends with an empty one."""

    digests: tuple[str, ...]


class Push(_Message, frozen=True):
    """Upload the target's files, and then a manifest. An empty `Data` announces each upload."""

    media_type: str
    manifest: bytes


class Login(_Message, frozen=True):
    """Verify the credentials."""


class Data(_Message, frozen=True):
    """The next part of a blob."""

    digest: str
    content: bytes = b""


class Done(_Message, frozen=True):
    """The result of a call."""

    digest: str = ""
    content: bytes = b""


class Cause(enum.Enum):
    """The reason why a call has failed."""

    UNAUTHORIZED = "unauthorized"
    DENIED = "denied"
    NOT_FOUND = "not found"
    LIMITED = "limited"
    SILENT = "silent"
    OTHER = "other"


class Failure(_Message, frozen=True):
    """The end of a call that has failed despite any retries."""

    cause: Cause
    text: str


Call = Resolve | GetManifest | GetBlobs | Push | Login
Reply = Data | Done | Failure
