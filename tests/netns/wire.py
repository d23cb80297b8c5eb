"""Plans as JSON lines, for the node processes of the lab."""

from __future__ import annotations

import msgspec
from pydantic import ConfigDict, TypeAdapter

from dataplane.plan import NodePlan

_BASE64 = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
_PLAN = TypeAdapter(tuple[NodePlan], config=_BASE64)
"""msgspec cannot tell two kinds of address apart."""


class NodeReply(msgspec.Struct):
    """What a node process says about one application."""

    error: str = ""
    broken: dict[str, str] = {}
    leftovers: tuple[str, ...] = ()
    operations: int = 0
    """All operations since the process started."""
    forgotten: int = 0
    """Flows that the kernel was asked to forget by then."""
    ms: float = 0.0
    tunnel_key: bytes = b""


def encode_plan(plan: NodePlan) -> bytes:
    """Return the plan as one line."""
    return _PLAN.dump_json((plan,)) + b"\n"


def decode_plan(line: bytes) -> NodePlan:
    """Return the plan in one line."""
    return _PLAN.validate_json(line)[0]
