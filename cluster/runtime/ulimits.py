"""Caps the ulimits of a task at the hard limits that this node can grant.

Only root with CAP_SYS_RESOURCE can raise a hard limit. A task that requests more gets the available
maximum instead of failing: Elasticsearch without locked memory, for example, is merely slower.
"""

import logging
import resource
from collections.abc import Iterable, Sequence
from functools import lru_cache
from pathlib import Path

from msgspec.structs import replace

from cluster.model.container import Ulimit
from cluster.runtime.id_map import is_host_root

logger = logging.getLogger(__name__)

_STATUS = Path("/proc/self/status")
_NR_OPEN = Path("/proc/sys/fs/nr_open")
"""The limit of `nofile` that not even root can exceed (setrlimit(2))."""
_CAP_SYS_RESOURCE = 24
_WARNINGS_MAX = 64


def allowed(limits: Iterable[Ulimit]) -> Sequence[Ulimit]:
    """Return `limits`, capped at the hard limits that this node can grant.

    Each reduction is logged once.
    """
    found: list[Ulimit] = []
    for limit in limits:
        hard_limit = _grantable(limit.name)
        if hard_limit == resource.RLIM_INFINITY or 0 <= limit.hard <= hard_limit:
            found.append(limit)
            continue
        _warn_once(limit.name, hard_limit, limit.hard)
        soft = hard_limit if limit.soft < 0 else min(limit.soft, hard_limit)
        found.append(replace(limit, soft=soft, hard=hard_limit))
    return found


def _grantable(name: str) -> int:
    if _may_raise():
        return int(_NR_OPEN.read_text()) if name == "nofile" else resource.RLIM_INFINITY
    return resource.getrlimit(getattr(resource, f"RLIMIT_{name.upper()}"))[1]


@lru_cache(maxsize=_WARNINGS_MAX)
def _warn_once(name: str, hard_limit: int, requested: int) -> None:
    """Log a lowered limit only once: every health check applies it again."""
    logger.warning(
        "ulimit lowered to this node's hard limit: name=%s limit=%d requested=%d",
        name,
        hard_limit,
        requested,
    )


def _may_raise() -> bool:
    status = dict(
        line.split(":\t", 1) for line in _STATUS.read_text().splitlines() if ":\t" in line
    )
    return is_host_root() and bool(int(status["CapEff"], 16) >> _CAP_SYS_RESOURCE & 1)
