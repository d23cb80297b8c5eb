"""Admission refuses values with which no task could start, or no client could be served."""

import pytest

from tests.unit.api.caller import Caller
from tests.unit.api.swarm.https_services import web

SYSCTL = {"Sysctls": {"net.core.somaxconn": "1024"}}
ZONED = {"DNSConfig": {"Nameservers": ["fe80::1%eth0"]}}


def service(container: dict[str, object], network: str) -> dict[str, object]:
    task = {"ContainerSpec": {"Image": "nginx", **container}, "Networks": [{"Target": network}]}
    return {"Name": "web", "TaskTemplate": task}


@pytest.mark.parametrize(
    ("container", "refused", "accepted", "error"),
    [(SYSCTL, "host", "bridge", "set it on the nodes"), (ZONED, "bridge", "host", "interface")],
)
async def test_option_is_refused_only_on_the_network_that_cannot_use_it(
    api: Caller, container: dict[str, object], refused: str, accepted: str, error: str
) -> None:
    assert error in await api.refused("POST", "/services/create", 400, service(container, refused))
    await api.post("/services/create", service(container, accepted), 201)


async def test_container_on_network_host_cannot_have_a_network_sysctl(api: Caller) -> None:
    body = {"Image": "nginx", "HostConfig": {"NetworkMode": "host", **SYSCTL}}
    assert "set it on the nodes" in await api.refused("POST", "/containers/create", 400, body)


@pytest.mark.parametrize("target", [".", "/etc/app/.."])
async def test_directory_is_refused_as_the_target_of_a_secret(api: Caller, target: str) -> None:
    secret = {"SecretID": "id", "SecretName": "key", "File": {"Name": target}}
    body = service({"Secrets": [secret]}, "bridge")
    assert "invalid file target" in await api.refused("POST", "/services/create", 400, body)


async def test_ip_address_is_refused_as_a_hostname(api: Caller) -> None:
    body = web("203.0.113.5", tls="passthrough")
    assert "expected a DNS name" in await api.refused("POST", "/services/create", 400, body)


def file(kind: str, name: str, target: str) -> dict[str, object]:
    return {f"{kind}ID": name, f"{kind}Name": name, "File": {"Name": target}}


@pytest.mark.parametrize(
    ("container", "error"),
    [
        ({"Env": ["A=" + "é" * 65_535]}, "variable 'A': it has 131072 bytes"),
        ({"Args": ["x" * 131_072]}, "argument of the command"),
        ({"Healthcheck": {"Test": ["CMD-SHELL", "x" * 131_072]}}, "health check"),
        ({"User": "a:b:c"}, "expected USER or USER:GROUP"),
        (
            {"Secrets": [file("Secret", "a", "key"), file("Secret", "b", "/run/secrets/./key")]},
            "'a' and 'b' have a conflicting target",
        ),
        (
            {
                "Secrets": [file("Secret", "a", "key")],
                "Configs": [file("Config", "b", "run/secrets/key")],
            },
            "conflicting target: '/run/secrets/key'",
        ),
    ],
)
async def test_value_that_no_task_can_start_with_is_refused(
    api: Caller, container: dict[str, object], error: str
) -> None:
    message = await api.refused("POST", "/services/create", 400, service(container, "bridge"))
    assert error in message
    assert len(message) < 200
