"""Addresses, files and network reservations of local clusters."""

import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.formats.local_cluster import (
    command_for,
    default_directory,
    fatal_error,
    load,
    make_layout,
    profile,
    save,
)
from cluster.local.control import ControlRequest, send_request
from cluster.local.host_network import reserve_network
from cluster.model.errors import InvalidArgumentError, UnavailableError

pytestmark = pytest.mark.promise("stored-formats")


def test_layout_round_trips_through_its_file(tmp_path: Path) -> None:
    layout = replace(make_layout(tmp_path / "x", 1, 1), host_network=3, is_host_writable=True)
    save(layout)
    assert load(tmp_path / "x") == layout
    assert [n.host_address for n in layout.nodes] == ["127.0.3.101", "127.0.3.102"]


def test_layout_without_optional_fields_uses_defaults(tmp_path: Path) -> None:
    (tmp_path / "local.json").write_text('{"managers":1,"workers":0}')
    assert load(tmp_path).nodes[0].host_address == "127.0.0.101"


def test_fatal_error_is_read_from_last_log_line(tmp_path: Path) -> None:
    layout = make_layout(tmp_path, 1, 0)
    (node,) = layout.nodes
    assert fatal_error(layout, node) == ""
    end = "2026-12-18 17:34:22,123 CRITICAL cluster.node.daemon this node cannot go on: disk full\n"
    layout.log(node).write_text("2026-12-18 17:34:21,000 INFO x y\n" * 1000 + end)
    assert fatal_error(layout, node) == "this node cannot go on: disk full"
    with layout.log(node).open("a") as log:
        log.write("2026-12-18 17:35:00,000 INFO x started again\n")
    assert fatal_error(layout, node) == ""


@pytest.mark.parametrize("text", ["", "{", "[]", '{"managers":"x"}'])
def test_corrupt_layout_is_reported_as_no_cluster(tmp_path: Path, text: str) -> None:
    (tmp_path / "local.json").write_text(text)
    with pytest.raises(InvalidArgumentError, match="no local cluster"):
        load(tmp_path)


def test_suggested_commands_include_the_cluster_directory(tmp_path: Path) -> None:
    other = tmp_path / "it's another"
    with pytest.raises(InvalidArgumentError) as none:
        load(other)
    assert shlex.split(str(none.value).split("`")[-2])[-2:] == ["--dir", str(other)]
    with pytest.raises(UnavailableError, match=f"`hivewire local down --dir {tmp_path}` to clean"):
        send_request(make_layout(tmp_path, 1, 0).control_socket, ControlRequest(command="status"))
    assert command_for("down", default_directory()) == "`hivewire local down`"


def test_host_network_reservation_is_exclusive() -> None:
    first, holder = reserve_network()
    with holder:
        second, other = reserve_network()
        other.close()
        assert second > first


def test_profile_is_lan_with_many_nodes_per_core() -> None:
    assert [profile(nodes, cores=2) for nodes in (5, 16, 17)] == ["local", "local", "lan"]
