"""Each cheap limit accepts its maximum, and rejects far more by name, within bounded memory."""

import asyncio
import io
import json
import tarfile
from pathlib import Path

import pytest
from aiohttp import ClientSession, UnixConnector

from cluster.api.engine import archives
from cluster.api.engine.execs import EXECS_MAX
from cluster.api.server import serve
from cluster.control.standalone.networks import NETWORKS_MAX
from cluster.formats.images.layer_archive import LAYER_BYTES_MAX, LayerArchive
from cluster.formats.images.manifest import LAYERS_MAX, ImageError, read_manifest_untrusted
from cluster.model.errors import ConflictError
from tests.fakes.backend import MemoryBackend
from tests.support.limit_trials import TRIALS, check, memory_cap, service
from tests.unit.api.caller import Caller, serving
from tests.unit.polling import wait_until


@pytest.mark.timeout(60)
@pytest.mark.parametrize("name", [name for name, it in TRIALS.items() if not it.is_expensive])
async def test_limit_is_reachable_and_checked_first(name: str, tmp_path: Path) -> None:
    await check(TRIALS[name], tmp_path)


def test_layers_of_an_image() -> None:
    def manifest(count: int) -> bytes:
        blob = {"digest": "sha256:" + "a" * 64, "size": 1}
        return json.dumps({"schemaVersion": 2, "config": blob, "layers": [blob] * count}).encode()

    assert len(read_manifest_untrusted(manifest(LAYERS_MAX)).layers) == LAYERS_MAX
    with memory_cap(), pytest.raises(ImageError, match="at most 127 layers"):
        read_manifest_untrusted(manifest(10 * LAYERS_MAX))


@pytest.mark.timeout(60)
async def test_exec_beyond_the_limit_is_refused_and_ends_no_other(tmp_path: Path) -> None:
    backend, command = MemoryBackend(), {"Cmd": ["sleep", "infinity"]}
    # aiohttp's test server would cancel the handler of a detached exec.
    socket = tmp_path / "socket"
    client = ClientSession("http://x", connector=UnixConnector(str(socket)))
    async with serve(backend, socket), client:
        api = Caller(client, None)
        await api.post("/swarm/init", {})
        await api.post(*service({"Args": command["Cmd"]}), 201)
        await backend.start(*backend.snapshot().tasks.values())
        started = []
        for _ in range(EXECS_MAX):
            started.append((await api.post("/containers/web.1/exec", command, 201))["Id"])
            await api.post(f"/exec/{started[-1]}/start", {"Detach": True})
        assert "limit: 256" in await api.refused("POST", "/containers/web.1/exec", 503, command)
        assert (await api.get(f"/exec/{started[0]}/json"))["Running"]


def test_size_of_a_layer_entry() -> None:
    def first_member(size: int) -> tarfile.TarInfo:
        header = tarfile.TarInfo("large")
        header.size = size
        archive = LayerArchive(io.BufferedReader(io.BytesIO(header.tobuf())), None)
        return next(archive.members())[0]

    assert first_member(LAYER_BYTES_MAX).size == LAYER_BYTES_MAX
    with memory_cap(), pytest.raises(ValueError, match=f"expected 0 to {LAYER_BYTES_MAX} bytes"):
        first_member(100 * LAYER_BYTES_MAX)


@pytest.mark.timeout(60)
async def test_networks_of_a_container(monkeypatch: pytest.MonkeyPatch) -> None:
    # No agent creates the interfaces.
    monkeypatch.setattr("cluster.api.engine.containers.networks._is_applied", lambda *_: True)
    async with serving(MemoryBackend()) as api:
        await api.post("/swarm/init", {})
        for number in range(NETWORKS_MAX + 1):
            network = {"Name": f"n{number}", "Driver": "overlay", "Attachable": True}
            await api.post("/networks/create", network, 201)
        body = {"Image": "host", "Cmd": ["true"], "HostConfig": {"NetworkMode": "n0"}}
        await api.post("/containers/create", body, 201, name="c")
        connect = {"Container": "c"}
        for number in range(1, NETWORKS_MAX):
            await api.post(f"/networks/n{number}/connect", connect)
        refusal = await api.refused("POST", f"/networks/n{NETWORKS_MAX}/connect", 400, connect)
        assert f"limit of {NETWORKS_MAX} networks" in refusal


@pytest.mark.timeout(60)
async def test_copies_beyond_the_limit_wait_for_their_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    started, release = [], asyncio.Event()

    async def first_pid(*_arguments: object) -> int:
        started.append(None)
        await release.wait()
        raise ConflictError("the copy had its turn")

    monkeypatch.setattr(archives, "first_pid", first_pid)
    backend = MemoryBackend()
    async with serving(backend) as api:
        await api.post("/swarm/init", {})
        await api.post(*service({"Args": ["sleep", "infinity"]}), 201)
        await backend.start(*backend.snapshot().tasks.values())
        count = 5 * archives.COPIES_MAX
        copies = asyncio.gather(
            *(api.refused("GET", "/containers/web.1/archive?path=/", 409) for _ in range(count))
        )
        await wait_until(lambda: len(started) >= archives.COPIES_MAX)
        await api.get("/version")
        assert len(started) == archives.COPIES_MAX
        release.set()
        assert await copies == ["the copy had its turn"] * count
