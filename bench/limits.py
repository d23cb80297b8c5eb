"""Measures the CPU time of an input at a tenth of each limit, at the limit, and far beyond it.

Run `python -m bench.limits [NAME...]`. A ratio well above 10 means that a cost is not linear.
"""

import asyncio
import sys
import tempfile
import time
from pathlib import Path

from tests.support.limit_trials import TRIALS, Trial, attempt


async def _measure(trial: Trial, size: int) -> tuple[float, str]:
    given = trial.build(size)
    with tempfile.TemporaryDirectory() as directory:
        started = time.process_time()
        error = await attempt(given, Path(directory) / "project")
        return time.process_time() - started, error


async def _main(names: list[str]) -> None:
    await _measure(TRIALS["name"], 1)  # fills the caches
    sys.stdout.write("| Limit | Size | Tenth, s | Full, s | Ratio | Beyond, s | Error |\n")
    for name in names or TRIALS:
        trial = TRIALS[name]
        tenth_s, _ = await _measure(trial, max(1, trial.limit // 10))
        full_s, unexpected = await _measure(trial, trial.limit)
        beyond_s, error = await _measure(trial, trial.beyond or 100 * trial.limit)
        times = f"{tenth_s:.2f} | {full_s:.2f} | {full_s / tenth_s:.1f} | {beyond_s:.2f}"
        text = f"AT THE LIMIT: {unexpected}" if unexpected else error
        sys.stdout.write(f"| {name} | {trial.limit} | {times} | {text[:150]!r} |\n")


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1:]))
