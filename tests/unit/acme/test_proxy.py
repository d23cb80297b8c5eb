"""The leader reaches the ACME server through the proxy that the daemon's environment names."""

from __future__ import annotations

import asyncio

import pytest

from cluster.model.cluster import Acme, Cluster, ClusterSpec, JoinTokens
from cluster.model.https import Https
from cluster.model.ids import ClusterId, ServiceId
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.node.manager.acme_certificates import AcmeCertificates
from cluster.state.changes import PutCluster, PutService
from cluster.store.proposer import Proposer
from cluster.store.replica import Replica
from tests.fakes.consensus import LocalConsensus
from tests.unit.polling import wait_until


@pytest.mark.parametrize("no_proxy", ["other.test", "127.0.0.1"])
async def test_acme_requests_honor_https_proxy_and_no_proxy(
    monkeypatch: pytest.MonkeyPatch, no_proxy: str
) -> None:
    requests: list[bytes] = []

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    replica = Replica()
    proposer = Proposer(LocalConsensus(replica), replica)
    spec = ClusterSpec(acme=Acme("https://127.0.0.1:1/dir", is_agreed=True))
    https = Https(("localhost",), 80, is_automatic=True)
    await proposer.propose([
        PutCluster(Cluster(ClusterId("c"), spec, b"", b"", JoinTokens("", ""), ())),
        PutService(Service(ServiceId("s"), ServiceSpec("web", TaskSpec("host"), https=https))),
    ])  # fmt: skip

    def errors() -> str:
        return "".join(it.error for it in replica.snapshot().certificates.values())

    async with (
        await asyncio.start_server(refuse, "127.0.0.1") as proxy,
        asyncio.TaskGroup() as group,
    ):
        port = proxy.sockets[0].getsockname()[1]
        monkeypatch.setenv("https_proxy", f"http://me:hush@127.0.0.1:{port}")
        monkeypatch.setenv("no_proxy", no_proxy)
        running = group.create_task(AcmeCertificates(replica, proposer, lambda: 5.0).run())
        await wait_until(errors)
        running.cancel()
    is_proxied = any(it.startswith(b"CONNECT 127.0.0.1:1 ") for it in requests)
    assert is_proxied is (no_proxy == "other.test")
    assert "hush" not in errors()
