"""A new cluster is encrypted unless the request or the daemon declines, and a recovery keeps it."""

import asyncio
from unittest.mock import AsyncMock

import aiohttp
import pytest

from cluster.model.network import encryption_cost
from cluster.node.member.description import describe
from cluster.node.storage.config import NodeConfig
from tests.unit.client.conftest import Shell


def is_encrypted(shell: Shell) -> bool:
    cluster = shell.backend.snapshot().cluster
    assert cluster is not None
    return cluster.encrypts_networks


async def post_init(shell: Shell, body: dict[str, object], user_agent: str) -> int:
    connector = aiohttp.UnixConnector(str(shell.socket))
    async with (
        aiohttp.ClientSession(connector=connector, headers={"User-Agent": user_agent}) as session,
        session.post("http://api/swarm/init", json=body) as response,
    ):
        return response.status


@pytest.mark.parametrize("setting", [True, False])
async def test_daemon_setting_reaches_the_api_and_defaults_to_encryption(*, setting: bool) -> None:
    config = NodeConfig() if setting else NodeConfig(encrypts_new_cluster=False)
    engine = await asyncio.to_thread(describe, config, features=frozenset())
    assert engine.encrypts_new_cluster is setting


@pytest.mark.parametrize(
    ("setting", "options", "expected"),
    [
        (True, "", True),
        (True, "--no-encrypt", False),
        (False, "", False),
        (False, "--encrypt", True),
    ],
)
async def test_init_follows_its_option_or_else_the_daemon(
    outside: Shell, *, setting: bool, options: str, expected: bool
) -> None:
    outside.backend.encrypts_new_cluster = setting
    output = await outside.run("swarm", "init", "--encrypted-path-port=7000", *options.split())
    assert is_encrypted(outside) is expected
    assert (encryption_cost(7000) in output) is expected


@pytest.mark.parametrize(
    ("user_agent", "body", "expected"),
    [
        ("Docker-Client/28.3.0 (linux)", {}, True),
        ("curl/8.0", {"EncryptNetworks": None}, True),
        ("curl/8.0", {"ForceNewCluster": True}, True),
        ("curl/8.0", {"EncryptNetworks": False}, False),
        ("hivewire", {"EncryptNetworks": False}, True),  # COMPAT(0.6): its default
    ],
)
async def test_no_client_declines_by_omission(
    outside: Shell, *, user_agent: str, body: dict[str, object], expected: bool
) -> None:
    outside.backend.encrypts_new_cluster = True
    assert await post_init(outside, body, user_agent) == 200
    assert is_encrypted(outside) is expected


@pytest.mark.parametrize(
    ("created", "other"), [("--encrypt", "--no-encrypt"), ("--no-encrypt", "--encrypt")]
)
async def test_recovery_accepts_only_the_setting_of_the_cluster(
    outside: Shell, created: str, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    outside.backend.encrypts_new_cluster = other == "--encrypt"
    await outside.run("swarm", "init", created)
    node = outside.backend.membership().node
    monkeypatch.setattr(outside.backend, "swarm_init", AsyncMock(return_value=node))
    refusal = await outside.run("swarm", "init", "--force-new-cluster", other, code=1)
    assert f"omit {other}." in refusal
    assert "WireGuard" not in await outside.run("swarm", "init", "--force-new-cluster")
