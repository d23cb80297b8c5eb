"""The options of a tmpfs mount take effect, or are rejected."""

import pytest

from cluster.formats.engine_api.mounts import mount_view
from cluster.formats.engine_api.service_spec import read_service_spec
from cluster.model.container import Mount
from cluster.model.errors import InvalidArgumentError
from tests.unit.api.caller import container

pytestmark = pytest.mark.promise("stored-formats")


def tmpfs(options: object) -> Mount:
    mount = {"Type": "tmpfs", "Target": "/scratch", "TmpfsOptions": {"Options": options}}
    return read_service_spec(container(Mounts=[mount]) | {"Name": "web"}).task.mounts[0]


@pytest.mark.parametrize("options", [[["exec"]], [["uid", "1000"]], [["uid", "1"], ["gid", "2"]]])
def test_options_are_stored(options: list[list[str]]) -> None:
    assert mount_view(tmpfs(options))["TmpfsOptions"] == {"Options": options}


@pytest.mark.parametrize("options", ["exec", [["nosuid"]], [["uid", "root"]]])
def test_other_options_are_rejected(options: object) -> None:
    with pytest.raises(InvalidArgumentError, match="expected exec, noexec, or a numeric uid"):
        tmpfs(options)
