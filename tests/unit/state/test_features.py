"""Features of this release and nodes of the previous one are kept apart."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cluster.model.errors import FailedPreconditionError
from cluster.model.ids import NetworkId, ServiceId
from cluster.model.network import Network, NetworkSpec
from cluster.model.node import NodeDescription
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.state.features import check_node_supports
from cluster.state.snapshot import Snapshot

OLD = NodeDescription("old", engine_version="0.2.0")


def test_old_node_is_rejected_once_a_network_has_anti_spoofing() -> None:
    network = Network(NetworkId("n"), NetworkSpec("n"))
    check_node_supports(Snapshot(networks={network.id: network}), OLD)
    protected = Snapshot(networks={network.id: replace(network, has_anti_spoofing=True)})
    with pytest.raises(FailedPreconditionError, match="anti-spoofing"):
        check_node_supports(protected, OLD)


@pytest.mark.parametrize("label", ["hivewire.allow", "hivewire.balance", "hivewire.port.80.from"])
def test_old_node_is_rejected_if_a_rollback_would_restore_a_feature(label: str) -> None:
    spec = ServiceSpec("web", TaskSpec(image="nginx"))
    service = Service(ServiceId("s"), spec, previous_spec=replace(spec, labels={label: "x"}))
    with pytest.raises(FailedPreconditionError, match=label):
        check_node_supports(Snapshot(services={service.id: service}), OLD)
