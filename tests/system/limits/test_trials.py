"""Like `tests/unit/test_limits.py`, for the limits that take seconds to reach."""

from pathlib import Path

import pytest

from tests.support.limit_trials import TRIALS, check


@pytest.mark.timeout(120)
@pytest.mark.parametrize("name", [name for name, it in TRIALS.items() if it.is_expensive])
async def test_limit_is_reachable_and_checked_first(name: str, tmp_path: Path) -> None:
    await check(TRIALS[name], tmp_path)
