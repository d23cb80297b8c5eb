"""The version of hivewire, as a constant to avoid loading `importlib.metadata` at startup."""

VERSION = "0.3.0"
"""The release version. A test checks that it matches pyproject.toml."""
