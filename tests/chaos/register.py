"""Clients that use a config's label as a compare-and-set register, and record their calls.

The API compares versions. No value is written twice, so that is the same as comparing values.
"""

from __future__ import annotations

import http.client
import itertools
import json
import math
import time

from cluster.local.layout import Layout
from cluster.model.errors import ClusterError
from tests.chaos.linearizability import Call, Read, Refused, Write
from tests.e2e.lab import api_of

INITIAL = "initial"
NO_ANSWER = (ClusterError, OSError, http.client.HTTPException)
_PATH = "/configs/register"
_PADDING = "x" * 2000
"""Makes the Raft log grow, so that a manager soon notices a full disk."""


class Register:
    """The register and its history. Any thread may read and write."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._numbers = itertools.count()
        self._last_read: dict[str, tuple[str, int]] = {}
        """Manager -> value and version."""
        self.history: list[Call] = []
        api_of(layout, "m1").call("POST", "/configs/create", _spec(INITIAL))

    def read(self, manager: str) -> None:
        """Read at a manager. A read that fails says nothing, and is not recorded."""
        started_at = time.monotonic()
        try:
            config = json.loads(api_of(self._layout, manager).call("GET", _PATH))
        except NO_ANSWER as error:
            if "not found" in str(error):
                self.history.append(Call(Read(str(error)), started_at, time.monotonic(), manager))
            return
        value = config["Spec"]["Labels"]["value"]
        self.history.append(Call(Read(value), started_at, time.monotonic(), manager))
        self._last_read[manager] = (value, config["Version"]["Index"])

    def write(self, manager: str) -> None:
        """Replace what was last read at a manager, once; others may have been faster."""
        if manager not in self._last_read:
            return
        expected, version = self._last_read.pop(manager)
        write = Write(expected, f"{manager}-{next(self._numbers)}")
        api, started_at = api_of(self._layout, manager), time.monotonic()
        try:
            api.call("POST", f"{_PATH}/update?version={version}", _spec(write.value))
            call = Call(write, started_at, time.monotonic(), manager)
        except NO_ANSWER as error:
            if "update out of sequence" in str(error):
                call = Call(Refused(expected), started_at, time.monotonic(), manager)
            else:
                call = Call(write, started_at, math.inf, manager)
        self.history.append(call)

    def acknowledged(self) -> list[Call]:
        """Return the writes that succeeded."""
        return [c for c in self.history if isinstance(c.operation, Write) and c.ended_at < math.inf]


def _spec(value: str) -> dict[str, object]:
    return {"Name": "register", "Data": "eA==", "Labels": {"value": value, "padding": _PADDING}}
