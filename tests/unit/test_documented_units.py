"""The systemd units in the manual, against systemd.timer(5) and systemd.service(5)."""

import re

from tests.runner.files import CHECKOUT

PAGES = [it.read_text() for it in (CHECKOUT / "docs/guides").glob("*.md")]


def services(page: str) -> list[str]:
    return [it for it in re.findall(r"(?s)```ini\n(.*?)```", page) if "ExecStart=" in it]


def test_service_of_a_persistent_timer_waits_for_the_daemon() -> None:
    """Such a timer makes up for a missed run as soon as the host boots."""
    units = [unit for page in PAGES if "Persistent=true" in page for unit in services(page)]
    assert units
    assert all("After=hivewire.service\n" in it for it in units)


def test_daemon_outlives_the_oom_kill_of_a_task() -> None:
    """A rootless node's tasks are in the unit's cgroup, and systemd's default stops the unit."""
    units = [unit for page in PAGES for unit in services(page) if "hivewire daemon" in unit]
    assert units
    assert all("OOMPolicy=continue\n" in it for it in units)
