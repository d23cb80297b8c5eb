"""Helpers for route handlers: bodies, query parameters, responses and preconditions.

Invariant: error bodies are JSON with a content type of exactly `application/json`. If it had a
charset parameter, the Docker CLI would print the raw JSON.
"""

from collections.abc import Callable

import msgspec
from aiohttp import http_exceptions, web

from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.backend.node_context import LocalState
from cluster.api.backend.starting import wait_while_starting
from cluster.api.http.errors import (
    NO_LEADER,
    BodyTooLargeError,
)
from cluster.api.http.node_states import CLUSTER, require
from cluster.formats.engine_api.fields import UINT64_MAX, Json, decode_object_untrusted
from cluster.formats.engine_api.values import parse_bounded_int
from cluster.model.cluster import Cluster
from cluster.model.errors import (
    InvalidArgumentError,
    OutOfSequenceError,
    UnavailableError,
)
from cluster.model.ids import Meta
from cluster.state.premises import check_premises
from cluster.state.snapshot import Snapshot
from cluster.store.committer import FENCE, Decision

API_VERSION = "1.51"
API_VERSION_MIN = "1.24"
DRY_RUN = "dryRun"
"""The query parameter that validates a create or update without applying it (not in Docker)."""
BODY_BYTES_MAX = 4 * 1024 * 1024
"""The size limit of a request body.

A smaller request may still be rejected later, because Raft has a lower limit for one change.
"""
REQUEST_LINE_BYTES_MAX = 1024 * 1024
"""The size limit of a request's path and query, which is Go's limit for the whole head.

dockerode repeats a service's spec in the query string, and other clients filter by many IDs.
"""
HEADER_BYTES_MAX = 256 * 1024
"""The size limit of one header. dockerode also repeats a service's spec in `X-Registry-Auth`."""
HEADERS_MAX = 64


def json_response(value: object, status: int = 200) -> web.Response:
    """Return a response whose body is `value` encoded as JSON."""
    return web.Response(
        body=msgspec.json.encode(value), status=status, content_type="application/json"
    )


def error_response(status: int, message: str) -> web.Response:
    """Return an error response in Docker's format, `{"message": ...}`."""
    return json_response({"message": message}, status)


async def read_body_untrusted(request: web.Request) -> Json:
    """Read the request body and decode it as a JSON object.

    Raises:
        BodyTooLargeError: If the body exceeds the request's limit, by default `BODY_BYTES_MAX`.
        InvalidArgumentError: If the body is not a JSON object, or has another content type.
    """
    too_large = f"the request body is larger than {request.client_max_size} bytes"
    if (request.content_length or 0) > request.client_max_size:
        raise BodyTooLargeError(too_large)
    try:
        body = await request.read()
    except web.HTTPRequestEntityTooLarge:
        raise BodyTooLargeError(too_large) from None
    except (web.RequestPayloadError, http_exceptions.BadHttpMessage) as error:
        raise InvalidArgumentError(f"failed to read the request body: {error}") from None
    # Decoding multiplies the size of small values, so a raised limit admits only longer strings.
    if sum(map(body.count, b",[{")) > BODY_BYTES_MAX:
        raise BodyTooLargeError("the request body has too many values")
    if body and request.content_type != "application/json":
        raise InvalidArgumentError(
            f"unsupported Content-Type header ({request.content_type}): must be 'application/json'"
        )
    return decode_object_untrusted(body)


async def read_typed_body_untrusted[T](request: web.Request, kind: type[T], subject: str) -> T:
    """Like `read_body_untrusted`, but convert the body to `kind`. Errors call it `subject`."""
    try:
        return msgspec.convert(await read_body_untrusted(request), kind)
    except msgspec.ValidationError as error:
        raise InvalidArgumentError(f"invalid {subject}: {error}") from error


def version_numbers(version: str) -> tuple[int, ...]:
    """Parse an API version such as `1.51` into a tuple of integers for comparison."""
    return tuple(int(part[:6]) for part in version.split("."))


def client_version(request: web.Request) -> tuple[int, ...]:
    """Return the API version in the request's path, or the latest version if there is none."""
    return version_numbers(request.match_info.get("version") or API_VERSION)


def query_flag(request: web.Request, name: str) -> bool:
    """Return the value of a boolean query parameter, or False if it is absent."""
    return is_true(request.query.get(name, ""))


def is_true(text: str) -> bool:
    """Parse a boolean as Docker does: only "", "0", "no", "false" and "none" are false."""
    return text.lower() not in ("", "0", "no", "false", "none")


def query_integer(request: web.Request, name: str, default: int = 0) -> int:
    """Return the value of an integer query parameter, clamped to the signed 32-bit range.

    Args:
        request: The request to read.
        name: The parameter's name.
        default: The value to return if the parameter is absent or empty.

    Raises:
        InvalidArgumentError: If the value is not an integer of at most ten digits.
    """
    text = request.query.get(name, "")
    if not text:
        return default
    digits = text.removeprefix("-")
    if not (digits.isascii() and digits.isdecimal()) or len(digits) > len(str(2**31)):
        raise InvalidArgumentError(
            f"invalid {name} {text!r}: expected an integer of at most ten digits"
        )
    return max(-(2**31), min(int(text), 2**31 - 1))


def query_version(request: web.Request, kind: str) -> int:
    """Return the object version in the `version` query parameter of an update request.

    Args:
        request: The request to read.
        kind: The object's type, such as `service`, for the error message.

    Raises:
        InvalidArgumentError: If the parameter is missing or not an unsigned 64-bit integer.
    """
    text = request.query.get("version", "")
    version = parse_bounded_int(text, UINT64_MAX)
    if version is None:
        raise InvalidArgumentError(
            f"invalid {kind} version '{text}': strconv.ParseUint: parsing \"{text}\": "
            "invalid syntax"
        )
    return version


def check_version(meta: Meta, version: int) -> None:
    """Check that an object has not changed since the client read it.

    Raises:
        OutOfSequenceError: If the object's version differs from `version`.
    """
    if meta.version != version:
        raise OutOfSequenceError


async def fresh_snapshot(backend: ClusterStore) -> Snapshot:
    """Return a snapshot of the cluster state that includes every change committed so far.

    If this node's cluster components are starting or restarting, wait briefly for them first.

    Raises:
        NodeRoleError: If this node is not a manager.
        UnavailableError: If the cluster has no leader.
        ForbiddenError: If the user of the current request is revoked in that state.
    """
    await require(CLUSTER, backend)
    try:
        snapshot = await backend.fresh_snapshot()
    except UnavailableError as error:
        membership = backend.membership()
        is_restarting = membership.is_starting or membership.state is LocalState.PENDING
        if not is_restarting:
            raise UnavailableError(NO_LEADER) from error
        await wait_while_starting(backend)  # the node may then have another role
        return await fresh_snapshot(backend)
    check_premises(snapshot, FENCE.get())
    return snapshot


async def commit[T](backend: ClusterStore, decide: Callable[[Snapshot], Decision[T]]) -> T:
    """Read a fresh snapshot, and then commit a request with `ClusterStore.transact`.

    Raises:
        ClusterError: See `fresh_snapshot` and `ClusterStore.transact`.
    """
    await fresh_snapshot(backend)
    return await backend.transact(decide)


def require_cluster(snapshot: Snapshot) -> Cluster:
    """Return the snapshot's cluster object.

    Raises:
        UnavailableError: If the manager has just started and has not replicated it yet.
    """
    if snapshot.cluster is None:
        raise UnavailableError("this manager has not caught up with the cluster yet; try again")
    return snapshot.cluster
