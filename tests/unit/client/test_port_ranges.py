"""Plans and the dashboard print a range of ports as one range."""

from cluster.api.dashboard.state import _describe_port
from cluster.client.terminal.spec_changes import SERVICE, change_lines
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
