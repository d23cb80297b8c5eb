"""Re-exports the CLI fixtures for the tests of `hivewire stack`."""

from __future__ import annotations

from tests.unit.cli.conftest import outside, shell

__all__ = ["outside", "shell"]
