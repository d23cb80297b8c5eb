"""Errors of requests, split by who must act (pure).

The API maps each class to one HTTP status; the texts are what a user reads, so they name the
object and what to do.
"""

from __future__ import annotations


class ClusterError(Exception):
    """Base of everything the cluster refuses or cannot do now; nothing was changed."""


class InvalidArgumentError(ClusterError):
    """The request makes no sense as it stands: the caller must change it."""


class NotFoundError(ClusterError):
    """The named object does not exist."""


class ConflictError(ClusterError):
    """The name, port or address is taken."""


class ForbiddenError(ClusterError):
    """The caller may not do this."""


class FailedPreconditionError(ClusterError):
    """The object is in use, or the cluster is not in a state that allows this."""


class OutOfSequenceError(ClusterError):
    """The object has changed since the caller read it: read again and retry."""

    def __init__(self, message: str = "update out of sequence") -> None:
        super().__init__(message)


class UnimplementedError(ClusterError):
    """Known, but not offered."""


class UnavailableError(ClusterError):
    """No leader or no quorum now: retry later. The outcome of a write is unknown."""


ERRORS: dict[str, type[ClusterError]] = {
    "Invalid": InvalidArgumentError,
    "NotFound": NotFoundError,
    "Conflict": ConflictError,
    "Forbidden": ForbiddenError,
    "FailedPrecondition": FailedPreconditionError,
    "OutOfSequence": OutOfSequenceError,
    "Unimplemented": UnimplementedError,
    "Unavailable": UnavailableError,
}
"""Error class for each code. The codes are sent between nodes and stored in Raft snapshots."""


def error_code(error: ClusterError) -> str:
    """Return the key of `ERRORS` for an error, or "Internal" if its class has none."""
    return next((code for code, kind in ERRORS.items() if isinstance(error, kind)), "Internal")
