"""The code of an earlier release, as the peer for figures that must not get worse."""

from __future__ import annotations

import compileall
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from tests.support import previous_release


@contextmanager
def baseline_code(release: str = previous_release.RELEASE) -> Generator[Path]:
    """Yield a directory for PYTHONPATH that has the code of a release."""
    with tempfile.TemporaryDirectory(prefix="hivewire-bench-") as name:
        code = previous_release.unpack(Path(name, "code"), release)
        # A process that compiles its modules needs more time and memory.
        for root in (code, previous_release.CHECKOUT):
            for package in ("cluster", "dataplane", "gossip"):
                compileall.compile_dir(root / package, quiet=1)
        yield code
