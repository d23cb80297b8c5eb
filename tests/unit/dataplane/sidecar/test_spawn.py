"""The code version of a sidecar changes whenever any code that it runs changes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from dataplane.dns.sidecar.client import DnsClient
from dataplane.haproxy.client import CollectorClient
from dataplane.ingress.client import ProxyClient
from dataplane.sidecar.spawn import source_files
from tests.previous_release import CHECKOUT

LIST_MODULES = """
import importlib, sys
for name in (f"{sys.argv[1]}.process", "dataplane.sidecar.__main__"):
    importlib.import_module(name)
for name, module in sys.modules.items():
    if name.partition(".")[0] in ("dataplane", "cluster", "gossip"):
        print(module.__file__)
"""


@pytest.mark.parametrize(
    "package", [DnsClient.package, ProxyClient.package, CollectorClient.package]
)
def test_code_version_covers_every_imported_module(package: str) -> None:
    command = [sys.executable, "-c", LIST_MODULES, package]
    imported = subprocess.check_output(command, cwd=CHECKOUT, text=True).splitlines()
    assert imported
    assert set(map(Path, imported)) <= set(source_files(package))
