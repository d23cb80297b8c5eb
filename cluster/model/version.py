"""The version of hivewire, as a constant to avoid loading `importlib.metadata` at startup."""

VERSION = "0.7.0"
"""The release version. A test checks that it matches pyproject.toml."""

_DOCKER_PREFIX = "28.3.0+hivewire."
"""The Docker Engine release that introduced our API version, and the start of build metadata."""


def docker_version(release: str) -> str:
    """Return the version that the API reports to Docker's clients, such as `28.3.0+hivewire.0.7.0`.

    Clients compare it with Docker's releases to detect features. Nodes never exchange it.
    """
    return f"{_DOCKER_PREFIX}{release}"


def release_of(reported: str) -> str:
    """Return hivewire's release from a daemon's reported version."""
    return reported.rpartition("+hivewire.")[2]
