"""Services and containers whose NET_ADMIN reaches their node get a warning."""

import pytest

from tests.unit.api.caller import Caller


@pytest.mark.promise("net-admin")
@pytest.mark.parametrize(
    ("added", "dropped", "network", "cause"),
    [
        (["NET_ADMIN", "NET_RAW"], [], "bridge", None),
        (["NET_ADMIN", "SYS_MODULE", "IPC_LOCK"], [], "bridge", "with IPC_LOCK, SYS_MODULE,"),
        (["NET_ADMIN", "MKNOD"], [], "bridge", "/dev/net/tun"),
        (["NET_ADMIN"], [], "host", "with the host network,"),
        (["ALL"], [], "bridge", "with ALL,"),
        (["ALL"], ["NET_ADMIN"], "bridge", None),
    ],
)
async def test_unconfined_net_admin_produces_warning(
    api: Caller, added: list[str], dropped: list[str], network: str, cause: str | None
) -> None:
    spec = {"Image": "host", "Command": ["true"], "CapabilityAdd": added, "CapabilityDrop": dropped}
    task = {"ContainerSpec": spec, "Networks": [{"Target": network}]}
    service = {"Name": "vpn", "TaskTemplate": task}
    host = {"CapAdd": added, "CapDrop": dropped, "NetworkMode": network}
    run = {"Image": "host", "Cmd": ["true"], "HostConfig": host}
    for kind, body in (("services", service), ("containers", run)):
        warnings: list[str] = (await api.post(f"/{kind}/create", body, 201))["Warnings"] or []
        found = [it for it in warnings if "trusted with its node" in it]
        assert [str(cause) in it for it in found] == ([True] if cause else [])
        assert any("/dev/net/tun" in it for it in found) is ("MKNOD" in added)
