"""Plans and the dashboard print a range of ports as one range, and it has one label."""

import click
import pytest

from cluster.api.dashboard.state import _describe_port
from cluster.client.service_options.publish import read_publish, updated_port_labels
from cluster.client.terminal.spec_changes import SERVICE, change_lines
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.service import PortSpec
from tests.support.limit_trials import ports


def test_plan_has_one_line_per_range() -> None:
    old = {"EndpointSpec": ports([3478, *range(49152, 60000)])}
    new = {"EndpointSpec": ports([3478, *range(49152, 65536)])}
    assert change_lines(SERVICE, old, new) == (
        "EndpointSpec.Ports: - 49152-59999:49152-59999/udp",
        "EndpointSpec.Ports: + 49152-65535:49152-65535/udp",
    )


def test_dashboard_describes_a_range() -> None:
    port = PortSpec("udp", 49152, 49152, count=16384)
    assert _describe_port(port) == "49152-65535:49152-65535/udp"


TURN = "203.0.113.5:49152-65535:49152-65535/udp"
BOUND = {"hivewire.port.49152-65535.address": "203.0.113.5"}


def kept(numbers) -> list[JsonObject]:
    return [JsonObject(it) for it in ports(numbers)["Ports"]]


def test_range_at_an_address_has_one_label() -> None:
    assert read_publish([TURN], {})[1] == BOUND
    assert len(read_publish(["10.0.0.5:80-82:80-82"], {})[1]) == 3


def test_label_of_a_range_conflicts_with_another_address_inside_it() -> None:
    assert read_publish(["203.0.113.5:50000:50000"], BOUND)[1] == BOUND
    with pytest.raises(click.UsageError, match="conflicts with the label"):
        read_publish(["203.0.113.6:50000:50000"], BOUND)


def test_rest_of_a_range_stays_restricted_when_a_part_is_removed() -> None:
    labels = {"hivewire.port.100-300.address": "10.0.0.5", "hivewire.port.100-300.from": "::1"}
    assert updated_port_labels(labels, kept([100, *range(200, 301)]), []) == {
        "hivewire.port.100.address": "10.0.0.5",
        "hivewire.port.200-300.address": "10.0.0.5",
        "hivewire.port.100.from": "::1",
        "hivewire.port.200-300.from": "::1",
    }
    assert updated_port_labels(labels, [], []) == {}


def test_part_of_a_range_moves_to_another_address() -> None:
    labels = {"hivewire.port.100-300.address": "10.0.0.5"}
    assert updated_port_labels(labels, kept(range(100, 200)), ["10.0.0.6:200-300:200-300/udp"]) == {
        "hivewire.port.100-199.address": "10.0.0.5",
        "hivewire.port.200-300.address": "10.0.0.6",
    }
