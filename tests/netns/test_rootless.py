"""Runs the kernel driver's tests in a user namespace, as a rootless local cluster would use it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.prerequisites import (
    KERNEL_NETWORKING,
    LIBNFTABLES,
    LOCAL_CLUSTER,
    USER_NAMESPACES,
    program,
    requires,
)

HERE = Path(__file__).parent
SMOKE = (
    "vip_balances or vip_and_large or every_node or kill_under_load or empty_plan or pasta"
    " or user_namespace and sticky or revoking or cannot_forge"
    " or balance_ipv6 or guest_uses_the_vip or administer_only and container or from_the_helper"
    " or grant_opens"
)
_TIMEOUT_S = 1500
"""The whole suite takes about 7 minutes on an idle host, and other tests run beside it."""


@pytest.mark.slow
@pytest.mark.timeout(_TIMEOUT_S + 10)
@requires(USER_NAMESPACES, LOCAL_CLUSTER, LIBNFTABLES, program("nft"), program("bridge"))
def test_kernel_driver_needs_no_privilege_in_a_user_namespace(tmp_path: Path) -> None:
    # A privileged run has executed the whole suite already.
    selection = SMOKE if KERNEL_NETWORKING.is_met else "not rootless"
    finished = subprocess.run(
        [
            *("unshare", "-Urnm", sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"),
            *(f"--basetemp={tmp_path / 'inner'}", "-k", selection),
            str(HERE),
        ],
        cwd=HERE.parent.parent,
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_S,
        check=False,
    )

    assert finished.returncode == 0, finished.stdout[-3000:]
    assert "passed" in finished.stdout
