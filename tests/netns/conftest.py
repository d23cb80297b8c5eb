"""Who may run these tests, and a lab for each.

As root they run as they are; without root in a user namespace that `test_rootless` makes.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import AsyncGenerator, Generator
from pathlib import Path

import pytest

from dataplane.kernel.encryption import can_encrypt
from tests.netns.lab import Lab, lab
from tests.prerequisites import KERNEL_NETWORKING, TUN, Prerequisite, requires

_ALL_USERS = ["0", "0", "4294967295"]
_IS_ROOT = Path("/proc/self/uid_map").read_text().split() == _ALL_USERS
collect_ignore = ["test_egress.py"] if _IS_ROOT else []
"""pasta gives up root's rights: `test_rootless` runs it in a user namespace."""
ON_ANY_KERNEL = pytest.mark.parametrize(
    "three", [(), ("bare-kernel",)], indirect=True, ids=["able", "bare"]
)
"""For tests of what is done in another way where the kernel lacks something."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        is_ours = Path(__file__).parent in item.path.parents
        if is_ours and item.path.name != "test_rootless.py":
            item.add_marker(requires(KERNEL_NETWORKING))


NEEDS_TUNNELS = requires(
    Prerequisite("WireGuard or /dev/net/tun", TUN.remedy, can_encrypt, (KERNEL_NETWORKING,))
)


@pytest.fixture
def short_path() -> Generator[Path]:
    """Return a directory with room for the names of unix sockets, which are short."""
    with tempfile.TemporaryDirectory(prefix="hw-") as directory:
        yield Path(directory)


@pytest.fixture
async def three(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncGenerator[Lab]:
    """Return three nodes and a client; a parameter: options of the nodes (`ON_ANY_KERNEL`)."""
    async with lab(tmp_path, options=getattr(request, "param", ())) as made:
        yield made
    shutil.rmtree(tmp_path)
