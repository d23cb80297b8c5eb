"""One request and its answer: bodies, queries, and who may ask.

Invariants: error bodies are JSON, with the content type exactly `application/json` (with a charset
the docker CLI prints the raw JSON).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import msgspec
from aiohttp import http_exceptions, web

from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.backend.node_context import LocalState, Membership
from cluster.api.docker_json.fields import UINT64_MAX, Json, decode_object_untrusted
from cluster.api.docker_json.formats import whole_number
from cluster.api.http.errors import (
    LOCKED,
    NO_LEADER,
    NOT_A_MANAGER,
    NOT_IN_SWARM,
    PREPARING,
    BodyTooLargeError,
    NodeRoleError,
)
from cluster.model.cluster import Cluster
from cluster.model.errors import (
    InvalidArgumentError,
    OutOfSequenceError,
    UnavailableError,
)
from cluster.model.meta import Meta
from cluster.state.snapshot import Snapshot

API_VERSION = "1.51"
API_VERSION_MIN = "1.24"
DRY_RUN = "dryRun"
"""Query of what creates or updates: all is checked, nothing is changed. Docker has no such."""
BODY_BYTES_MAX = 4 * 1024 * 1024
"""Largest request body; consensus takes less than that anyway."""

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@dataclass(frozen=True, slots=True)
class Route:
    """One call of the API; served with and without a version prefix."""

    method: str
    path: str
    handler: Handler


def json_response(value: object, status: int = 200) -> web.Response:
    """Return a JSON response."""
    return web.Response(
        body=msgspec.json.encode(value), status=status, content_type="application/json"
    )


def error_response(status: int, message: str) -> web.Response:
    """Return an error in Docker's form."""
    return json_response({"message": message}, status)


async def read_body_untrusted(request: web.Request) -> Json:
    """Return the request's JSON object.

    Raises:
        Invalid, TooLarge: it is none; or too large.
    """
    if (request.content_length or 0) > BODY_BYTES_MAX:
        raise BodyTooLargeError(_TOO_LARGE)
    try:
        body = await request.read()
    except web.HTTPRequestEntityTooLarge:
        raise BodyTooLargeError(_TOO_LARGE) from None
    except (web.RequestPayloadError, http_exceptions.BadHttpMessage) as error:
        raise InvalidArgumentError(f"the request body cannot be read: {error}") from None
    if body and request.content_type != "application/json":
        raise InvalidArgumentError(
            f"unsupported Content-Type header ({request.content_type}): must be 'application/json'"
        )
    return decode_object_untrusted(body)


_TOO_LARGE = f"the request body is larger than {BODY_BYTES_MAX} bytes"


def version_numbers(version: str) -> tuple[int, ...]:
    """Return `1.51` as numbers, which compare."""
    return tuple(int(part[:6]) for part in version.split("."))


def client_version(request: web.Request) -> tuple[int, ...]:
    """Return the version of the API that a client speaks; the latest if its path names none."""
    return version_numbers(request.match_info.get("version") or API_VERSION)


def query_flag(request: web.Request, name: str) -> bool:
    """Return a boolean of the query."""
    return is_true(request.query.get(name, ""))


def is_true(text: str) -> bool:
    """Return a boolean as a query writes it; Docker takes everything but these words as true."""
    return text.lower() not in ("", "0", "no", "false", "none")


def query_integer(request: web.Request, name: str, default: int = 0) -> int:
    """Return a whole number of the query, within 32 bits.

    Raises:
        Invalid: it is none.
    """
    text = request.query.get(name, "")
    if not text:
        return default
    digits = text.removeprefix("-")
    if not (digits.isascii() and digits.isdecimal()) or len(digits) > len(str(2**31)):
        raise InvalidArgumentError(f"invalid value for {name}: {text!r} is no whole number")
    return max(-(2**31), min(int(text), 2**31 - 1))


def query_version(request: web.Request, kind: str) -> int:
    """Return the `version` of the query.

    Raises:
        Invalid: it is missing or no number.
    """
    text = request.query.get("version", "")
    version = whole_number(text, UINT64_MAX)
    if version is None:
        raise InvalidArgumentError(
            f"invalid {kind} version '{text}': strconv.ParseUint: parsing \"{text}\": "
            "invalid syntax"
        )
    return version


def check_version(meta: Meta, version: int) -> None:
    """Raise OutOfSequence unless the object is as its caller last saw it."""
    if meta.version != version:
        raise OutOfSequenceError


def require_manager(membership: Membership) -> None:
    """Raise NotAllowed, with Swarm's words, unless this node is an active manager."""
    match membership.state:
        case LocalState.ACTIVE if membership.is_manager:
            return
        case LocalState.ACTIVE:
            raise NodeRoleError(membership.error or _not_a_manager(membership))
        case LocalState.LOCKED:
            raise NodeRoleError(LOCKED)
        case LocalState.PENDING if membership.node is not None:
            raise NodeRoleError(PREPARING)
        case LocalState.INACTIVE | LocalState.PENDING | LocalState.ERROR:
            raise NodeRoleError(NOT_IN_SWARM)


def _not_a_manager(membership: Membership) -> str:
    managers = ", ".join(manager.address.rpartition(":")[0] for manager in membership.managers)
    return f"{NOT_A_MANAGER} Managers: {managers}." if managers else NOT_A_MANAGER


async def fresh_snapshot(backend: ClusterStore) -> Snapshot:
    """Return the state with everything committed before this call.

    Raises:
        NotAllowed: this node is no manager. Unavailable: there is no leader.
    """
    if backend.membership().state is LocalState.PENDING:
        await backend.wait_until_ready()
    require_manager(backend.membership())
    try:
        return await backend.fresh_snapshot()
    except UnavailableError as error:
        if backend.membership().state is LocalState.PENDING:  # it has begun anew meanwhile
            return await fresh_snapshot(backend)
        raise UnavailableError(NO_LEADER) from error


def require_cluster(snapshot: Snapshot) -> Cluster:
    """Return the cluster object; a manager that has just started may not have it yet."""
    if snapshot.cluster is None:
        raise UnavailableError("this manager has not caught up with the cluster yet; try again")
    return snapshot.cluster
