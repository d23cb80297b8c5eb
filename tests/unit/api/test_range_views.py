"""A service with a long range of ports is cheap to show, because clients poll it."""

from unittest.mock import Mock

import pytest

from cluster.api.docker_json.service_view import spec_view
from cluster.formats.engine_api import request_keys
from cluster.formats.engine_api.service_spec import read_service_spec, with_port_ranges


def test_range_is_normalized_once_and_shown_as_single_ports(monkeypatch: pytest.MonkeyPatch):
    ports = [{"TargetPort": it + 1, "PublishedPort": it} for it in (80, *range(5000, 6000), 7000)]
    task = {"ContainerSpec": {"Image": "turn"}}
    spec = read_service_spec({"Name": "a", "TaskTemplate": task, "EndpointSpec": {"Ports": ports}})
    stored, expected = with_port_ranges(spec), spec_view(spec)
    assert len(stored.ports) == 3
    canonical = Mock(wraps=request_keys.canonical)
    monkeypatch.setattr(request_keys, "canonical", canonical)
    assert spec_view(stored) == expected
    assert 0 < canonical.call_count < 50
