"""The leader reaches the ACME server through the proxy that the daemon's environment names."""

import asyncio
from pathlib import Path

import pytest

from cluster.model.cluster import Acme, Cluster, ClusterSpec, JoinTokens
from cluster.model.https.settings import Https
from cluster.model.ids import ClusterId, ServiceId
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.node.manager.acme_certificates import AcmeCertificates
from cluster.state.changes import PutCluster, PutService
from cluster.store.proposer import Proposer
from cluster.store.replica import Replica
from tests.fakes.consensus import LocalConsensus
from tests.unit.polling import wait_until


async def refused_order(
    monkeypatch: pytest.MonkeyPatch, directory: str, **environment: str
) -> tuple[bytes, str]:
    """Return the requests that a server receives, and the order's error.

    `{}` in the arguments stands for that server's address.
    """
    requests: list[bytes] = []

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    replica = Replica()
    proposer = Proposer(LocalConsensus(replica), replica)

    def errors() -> str:
        return "".join(it.error for it in replica.snapshot().certificates.values())

    async with (
        await asyncio.start_server(refuse, "127.0.0.1") as server,
        asyncio.TaskGroup() as group,
    ):
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        for name, value in environment.items():
            monkeypatch.setenv(name, value.format(address))
        spec = ClusterSpec(acme=Acme(directory.format(address), is_agreed=True))
        https = Https(("localhost",), 80, is_automatic=True)
        await proposer.propose([
            PutCluster(Cluster(ClusterId("c"), spec, b"", b"", JoinTokens("", ""), ())),
            PutService(Service(ServiceId("s"), ServiceSpec("web", TaskSpec("host"), https=https))),
        ])  # fmt: skip
        running = group.create_task(AcmeCertificates(replica, proposer, lambda: 5.0).run())
        await wait_until(errors)
        running.cancel()
    return b"".join(requests), errors()


@pytest.mark.parametrize("proxy", ["http://me:hush@{}", "me:%68ush@{}/"])
@pytest.mark.parametrize("no_proxy", ["other.test", "127.0.0.1"])
async def test_acme_requests_honor_https_proxy_and_no_proxy(
    monkeypatch: pytest.MonkeyPatch, proxy: str, no_proxy: str
) -> None:
    request, error = await refused_order(
        monkeypatch, "https://127.0.0.1:1/dir", https_proxy=proxy, no_proxy=no_proxy
    )
    is_proxied = no_proxy == "other.test"
    assert request.startswith(b"CONNECT 127.0.0.1:1 ") is is_proxied
    assert (b"Proxy-Authorization: Basic bWU6aHVzaA==" in request) is is_proxied
    assert "ush@" not in error
    assert "hush" not in error


@pytest.mark.promise("acme-server")
@pytest.mark.parametrize("directory", ["http://{}/dir", "https://127.0.0.1:1/dir"])
async def test_netrc_is_sent_to_neither_the_server_nor_the_proxy(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, directory: str
) -> None:
    (netrc := tmp_path / "netrc").write_text("default login me password hush\n")
    request, _ = await refused_order(
        monkeypatch,
        directory,
        NETRC=str(netrc),
        https_proxy="http://{}",
        http_proxy="",
        no_proxy="",
    )
    assert request
    assert b"Authorization" not in request
