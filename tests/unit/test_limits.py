"""Each cheap limit accepts its maximum, and rejects far more by name, within bounded memory."""

import json
from pathlib import Path

import pytest
from aiohttp import ClientSession, UnixConnector

from cluster.api.engine.execs import EXECS_MAX
from cluster.api.server import serve
from cluster.formats.images.manifest import LAYERS_MAX, ImageError, read_manifest_untrusted
from tests.fakes.backend import MemoryBackend
from tests.support.limit_trials import TRIALS, check, memory_cap, service
from tests.unit.api.caller import Caller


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
