"""How many files and sockets this process may open (getrlimit(2), RLIMIT_NOFILE).

`fd_budget` shares them out among the parts of a member.
"""

from __future__ import annotations

import resource

from cluster.model.errors import FailedPreconditionError

LIMIT_MIN = 1024
"""The lowest that any Linux sets by itself."""
LIMIT_MAX = 65_536
REMEDY = "raise LimitNOFILE in the daemon's unit, or `ulimit -Hn`"


def raise_limit() -> int:
    """Let this process open as many as it may, up to `LIMIT_MAX`; return how many.

    Raises:
        FailedPrecondition: they are too few for a daemon.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = LIMIT_MAX if hard == resource.RLIM_INFINITY else min(hard, LIMIT_MAX)
    if limit < LIMIT_MIN:
        raise FailedPreconditionError(
            f"this process may open {limit} files, a daemon needs {LIMIT_MIN}: {REMEDY}"
        )
    if soft < limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    return limit
