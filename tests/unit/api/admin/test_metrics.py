"""Tests of `/metrics` on the API socket and on a dedicated TCP address."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_open
from prometheus_client.parser import text_string_to_metric_families as parse_text

from cluster.api.server import METRICS_CONNECTIONS_MAX, serve
from tests.fakes.backend import MemoryBackend
from tests.unit.api.caller import Caller
from tests.unit.free_port import free_port
from tests.unit.polling import wait_until


async def test_metrics_count_requests_in_both_formats(outside: Caller) -> None:
    await outside.get("/nope", expect=404)
    async with outside.client.get("/v1.51/metrics") as response:
        assert response.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"
        found = {f.name: f for f in parse_text(await response.text())}
    assert found["memory_hostname_length"].samples[0].value == 2
    (completed,) = found["hivewire_api_requests"].samples
    assert (completed.labels, completed.value) == ({"method": "GET", "code": "404"}, 1)
    assert found["hivewire_api_requests_in_progress"].samples[0].value == 1

    accept = "application/openmetrics-text;version=1.0.0,text/plain;q=0.5"
    async with outside.client.get("/metrics", headers={"Accept": accept}) as response:
        assert response.headers["Content-Type"].startswith("application/openmetrics-text; ")
        names = {f.name for f in parse_open(await response.text())}
    assert "hivewire_api_requests" in names


async def test_unknown_methods_share_one_series(outside: Caller) -> None:
    for method in ("PROPFIND", "PATCH", "OPTIONS"):
        async with outside.client.request(method, "/_ping") as response:
            assert response.status == 404
    async with outside.client.get("/metrics") as response:
        assert 'hivewire_api_requests_total{code="404",method="other"} 3.0' in await response.text()


async def test_tcp_address_serves_only_metrics(tmp_path: Path) -> None:
    port = free_port()
    serving = serve(MemoryBackend(), tmp_path / "d.sock", metrics_listen=("127.0.0.1", port))
    async with serving, aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
        async with session.get("/metrics") as response:
            assert "memory_hostname_length 2" in await response.text()
        for method, path in (("GET", "/info"), ("POST", "/swarm/init"), ("POST", "/metrics")):
            async with session.request(method, path) as response:
                assert response.status == 404
                assert await response.json() == {"message": "page not found"}


@pytest.mark.promise("daemon-shares")
async def test_scrape_succeeds_when_idle_clients_exceed_connection_limit(tmp_path: Path) -> None:
    port = free_port()
    async with AsyncExitStack() as stack:
        serving = serve(MemoryBackend(), tmp_path / "d.sock", metrics_listen=("127.0.0.1", port))
        await stack.enter_async_context(serving)
        readers: list[asyncio.StreamReader] = []
        for number in range(METRICS_CONNECTIONS_MAX + 10):
            host = f"127.0.0.{2 + number % 5}"
            reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(host, 0))
            stack.callback(writer.close)
            readers.append(reader)
        await wait_until(lambda: sum(reader.at_eof() for reader in readers) >= 10)
        url = f"http://127.0.0.1:{port}/metrics"
        async with aiohttp.ClientSession() as session, session.get(url) as response:
            assert response.status == 200


PROMETHEUS_3 = (
    "application/openmetrics-text;version=1.0.0;escaping=allow-utf8;q=0.5,"
    "application/openmetrics-text;version=0.0.1;q=0.4,"
    "text/plain;version=1.0.0;escaping=allow-utf8;q=0.3,"
    "text/plain;version=0.0.4;q=0.2,*/*;q=0.1"
)
TEXT = "text/plain; version=0.0.4; charset=utf-8"
OPEN = "application/openmetrics-text; version=1.0.0; charset=utf-8; escaping=underscores"


@pytest.mark.parametrize(
    ("accept", "expected"),
    [
        (PROMETHEUS_3, OPEN),
        ("text/plain;version=0.0.4;q=0.3,application/openmetrics-text;version=1.0.0;q=0.2", TEXT),
        ("application/openmetrics-text;version=2.0.0,text/plain;q=0.1", TEXT),
        ("application/vnd.google.protobuf;q=0.5, application/openmetrics-text; q=0.4", OPEN),
        ("application/openmetrics-text;q=0", TEXT),
        ("application/openmetrics-text;q=x;;=,", TEXT),
    ],
)
async def test_format_is_the_one_that_the_scraper_prefers(outside: Caller, accept, expected):
    async with outside.client.get("/metrics", headers={"Accept": accept}) as response:
        assert response.headers["Content-Type"] == expected
        assert (await response.text()).endswith("# EOF\n") == (expected == OPEN)
