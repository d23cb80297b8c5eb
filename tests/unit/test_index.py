"""Every package's docstring lists exactly the modules of that package."""

from __future__ import annotations

import importlib
import pkgutil

import pytest

ROOT_PACKAGES = ("cluster", "gossip", "dataplane", "bench")


def packages() -> list[str]:
    found: list[str] = [*ROOT_PACKAGES]
    for root in ROOT_PACKAGES:
        path = importlib.import_module(root).__path__
        found += [m.name for m in pkgutil.walk_packages(path, f"{root}.") if m.ispkg]
    return found


@pytest.mark.parametrize("name", packages())
def test_package_lists_its_modules(name: str) -> None:
    package = importlib.import_module(name)
    _, _, index = (package.__doc__ or "").partition("Modules:\n")
    listed = [line.split(":")[0].strip() for line in index.splitlines() if line[:5].count(" ") == 4]
    modules = [m.name for m in pkgutil.iter_modules(package.__path__) if m.name != "__main__"]

    assert listed == sorted(modules)
