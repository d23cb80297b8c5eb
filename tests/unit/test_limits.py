"""Each cheap limit accepts its maximum, and rejects far more by name, within bounded memory."""

from pathlib import Path

import pytest

from tests.support.limit_trials import TRIALS, check


@pytest.mark.timeout(60)
@pytest.mark.parametrize("name", [name for name, it in TRIALS.items() if not it.is_expensive])
async def test_limit_is_reachable_and_checked_first(name: str, tmp_path: Path) -> None:
    await check(TRIALS[name], tmp_path)
