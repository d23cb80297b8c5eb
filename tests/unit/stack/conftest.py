"""Re-exports the CLI fixtures."""

from __future__ import annotations

from tests.unit.cli.conftest import laptop_home, outside, shell, terminal_settings

__all__ = ["laptop_home", "outside", "shell", "terminal_settings"]
