"""Gives each daemon a wall clock of its own, which OpenSSL reads too. The machine's is never set.

Time namespaces have no wall clock. With Debian 12's libfaketime (0.9.10), Python's `time.sleep`
fails with EINVAL when monotonic clocks are left alone. So `clocks.c` is preloaded instead.
"""

from __future__ import annotations

import struct
import subprocess
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cluster.local.layout import Layout

_OFFSET = struct.Struct("q")


@contextmanager
def settable_clocks(layout: Layout, scratch: Path) -> Generator[None]:
    """Let `set_clock` work on the daemons that start while the block runs."""
    library, source = scratch / "clocks.so", Path(__file__).with_suffix(".c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    for node in layout.nodes:
        _file(layout, node.name).write_bytes(_OFFSET.pack(0))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(library))
        yield


def set_clock(layout: Layout, node: str, offset_s: int) -> None:
    """Set a daemon's clock so far ahead of the machine's; negative: behind."""
    with _file(layout, node).open("r+b") as file:  # the daemon has mapped it: never truncate
        file.write(_OFFSET.pack(offset_s))


def _file(layout: Layout, node: str) -> Path:
    return layout.data_root(layout.node(node)).with_suffix(".clock")
