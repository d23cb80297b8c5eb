"""Re-exports the CLI fixtures."""

from __future__ import annotations

from tests.unit.cli.conftest import outside, shell, terminal_settings

__all__ = ["outside", "shell", "terminal_settings"]
