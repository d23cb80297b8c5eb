"""Prerequisites of all application tests. Each file starts its own cluster with `running_lab`."""

from __future__ import annotations

import pytest

from tests.prerequisites import (
    CGROUPS,
    CONTAINERS,
    DOCKER,
    IMAGES,
    KERNEL_NETWORKING,
    LOOP_DEVICES,
    program,
    require,
)


@pytest.fixture(scope="package", autouse=True)
def lab_prerequisites() -> None:
    require(KERNEL_NETWORKING, LOOP_DEVICES, CGROUPS, CONTAINERS, IMAGES, DOCKER)
    require(program("mmdebstrap"))
