"""The secret of a node's gossip: kept, replaced when lost, and never a reason not to start."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.node.storage import gossip_keys
from cluster.node.storage.keystore import GOSSIP_SECRET, KeyStore

FILE = "gossip.secret"


def test_the_secret_is_kept_until_it_is_forgotten(tmp_path: Path) -> None:
    first = gossip_keys.load(KeyStore(tmp_path)).public
    assert gossip_keys.load(KeyStore(tmp_path)).public == first
    KeyStore(tmp_path).delete(GOSSIP_SECRET)

    assert gossip_keys.load(KeyStore(tmp_path)).public != first


def test_half_a_secret_is_replaced(tmp_path: Path) -> None:
    (tmp_path / FILE).write_bytes(b"half")
    fresh = gossip_keys.load(KeyStore(tmp_path)).public

    assert gossip_keys.load(KeyStore(tmp_path)).public == fresh


@pytest.mark.parametrize("name", [FILE, f"{FILE}.next"])
def test_a_disk_that_neither_reads_nor_writes_it_stops_no_node(
    tmp_path: Path, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / name).mkdir()

    assert gossip_keys.load(KeyStore(tmp_path)).public
    assert "secret not kept" in caplog.text
