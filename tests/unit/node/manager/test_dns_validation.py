"""The leader's ACME loop with a real DNS hook and a fake ACME server."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from cluster.acme import dns_hook
from cluster.acme.steps import AcmeResponse
from cluster.control.certificates import acme_certificates as control
from cluster.dispatch.https_info import challenges
from cluster.model.cluster import Acme, Cluster, ClusterSpec, JoinTokens
from cluster.model.https.acme_certificate import AcmeCertificate
from cluster.model.https.settings import Https
from cluster.model.ids import ClusterId, ServiceId
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.node.manager import acme_certificates as manager
from cluster.state.changes import DeleteService, PutCluster, PutService
from cluster.state.snapshot import Snapshot
from cluster.store.proposer import Proposer
from cluster.store.replica import Replica
from tests.fakes.consensus import LocalConsensus
from tests.support.deadlines import PROMPT_S
from tests.unit.acme.directory import Directory, resolves
from tests.unit.polling import wait_until

pytestmark = pytest.mark.promise("acme-orders")
ACME = Acme("https://ca.test/dir", is_agreed=True)
WILDCARD, TXT = "*.a.org", "_acme-challenge.a.org"
NOW = 1.8e9


@dataclass
class Server(Directory):
    """Handles one order at a time, which gets the status `verdict` when it is validated."""

    settings: Acme = ACME
    verdict: str = "ready"

    async def post(self, url: str, body: dict[str, object] | None) -> AcmeResponse:
        if body == {}:
            self.status = self.verdict
        return await super().post(url, body)


class Scene:
    """A cluster with one HTTPS service, and a hook that records its arguments."""

    def __init__(self, directory: Path) -> None:
        self.server, self.replica = Server(), Replica()
        self.proposer = Proposer(LocalConsensus(self.replica), self.replica)
        self._hook, self._calls = directory / "hook", directory / "calls"
        self._calls.touch()

    async def deploy(self, *names: str, uses_dns: bool = False) -> None:
        https = Https(names, 80, is_automatic=True, uses_dns_challenge=uses_dns)
        spec = ClusterSpec(acme=ACME)
        await self.proposer.propose([
            PutCluster(Cluster(ClusterId("c"), spec, b"", b"", JoinTokens("", ""), ())),
            PutService(Service(ServiceId("s"), ServiceSpec("web", TaskSpec("host"), https=https))),
        ])  # fmt: skip

    @asynccontextmanager
    async def leader(self, script: str | None = "") -> AsyncGenerator[None]:
        """Run a leader whose hook ends with `script`, or that has no hook if it is None."""
        self._hook.write_text(f'#!/bin/sh\necho "$@" >>{self._calls}\n{script}\n')
        self._hook.chmod(0o755)
        hook = None if script is None else self._hook
        loop = manager.AcmeCertificates(
            self.replica, self.proposer, lambda: NOW, has_record=resolves, dns_hook=hook
        )
        async with asyncio.TaskGroup() as group:
            running = group.create_task(loop.run())
            yield
            running.cancel()

    def certificate(self, name: str = WILDCARD) -> AcmeCertificate:
        return self.replica.snapshot().certificates.get(name) or AcmeCertificate(name)

    def actions(self) -> list[str]:
        """Return the hook's first arguments, and check the others."""
        calls = [line.split() for line in self._calls.read_text().splitlines()]
        assert all((name, len(value)) == (TXT, 43) for _, name, value in calls)
        return [action for action, _, _ in calls]

    async def cleaned_up(self, count: int = 1) -> None:
        def is_done() -> bool:
            records = any(it.txt_value for it in self.replica.snapshot().certificates.values())
            return self.actions().count("cleanup") == count and not records

        await wait_until(is_done, timeout_s=PROMPT_S)


@pytest.fixture
def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scene:
    made = Scene(tmp_path)

    def client(*_: object) -> Server:
        return made.server

    monkeypatch.setattr(control, "POLL_S", 0.005)
    monkeypatch.setattr(manager, "AcmeClient", client)
    return made


async def test_domain_and_wildcard_take_turns(scene: Scene) -> None:
    await scene.deploy("a.org", WILDCARD, uses_dns=True)
    async with scene.leader():
        await wait_until(scene.actions)
        assert scene.server.requests.count("order") == 1
        await scene.cleaned_up(2)
    assert scene.actions() == ["present", "cleanup"] * 2
    assert scene.certificate().credential
    assert scene.certificate("a.org").credential


@pytest.mark.parametrize(
    ("script", "error"),
    [("exit 3", "exit status 3"), ('[ "$1" = cleanup ] || sleep 99', "timed out after 2 s")],
)
async def test_failed_hook_is_reported_and_cleaned_up(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, script: str, error: str
) -> None:
    monkeypatch.setattr(dns_hook, "TIMEOUT_S", 2.0)
    await scene.deploy(WILDCARD)
    async with scene.leader(script):
        await scene.cleaned_up()
    assert scene.certificate().error == f"acme-dns-hook present {TXT} failed: {error}"
    assert f"dns {WILDCARD}" not in scene.server.requests


async def test_record_is_removed_after_a_failed_validation(scene: Scene) -> None:
    scene.server.verdict = "invalid"
    await scene.deploy(WILDCARD)
    async with scene.leader():
        await scene.cleaned_up()
    assert scene.certificate().error.startswith("invalid: ")


async def test_failed_cleanup_is_reported_but_keeps_the_certificate(scene: Scene) -> None:
    await scene.deploy(WILDCARD)
    async with scene.leader('[ "$1" = present ]'):
        await scene.cleaned_up()
    assert scene.certificate().state(NOW) == "issued"
    assert scene.certificate().cleanup_error == f"acme-dns-hook cleanup {TXT} failed: exit status 1"


async def test_next_leader_removes_the_record_of_a_removed_service(scene: Scene) -> None:
    await scene.deploy(WILDCARD)
    async with scene.leader("sleep 99"):
        await wait_until(scene.actions)
        assert not list(challenges(scene.replica.snapshot()))
    await scene.proposer.propose([DeleteService(ServiceId("s"))])
    async with scene.leader():
        await wait_until(lambda: not scene.replica.snapshot().certificates)
    assert scene.actions() == ["present", "cleanup"]


async def test_issued_key_survives_the_removal_of_its_service(scene: Scene) -> None:
    scene.server.verdict = "processing"
    await scene.deploy(WILDCARD)
    async with scene.leader():
        await wait_until(lambda: "the order" in scene.server.requests, timeout_s=PROMPT_S)
        order = scene.certificate().order
        await scene.proposer.propose([DeleteService(ServiceId("s"))])
        await scene.cleaned_up()
        assert scene.certificate().order == order
        scene.server.status = "ready"
        await scene.deploy(WILDCARD)
        await wait_until(lambda: scene.certificate().credential, timeout_s=PROMPT_S)
    assert scene.certificate().credential.startswith(order.key)
    assert scene.server.requests.count("order") == 1


def test_certificate_outlives_its_record() -> None:
    unused = AcmeCertificate(WILDCARD, txt_value="v")
    assert not control.obsolete(Snapshot(certificates={WILDCARD: unused}), 1.0)
    assert control.obsolete(Snapshot(certificates={WILDCARD: replace(unused, txt_value="")}), 1.0)


async def test_slow_hook_does_not_delay_other_hostnames(scene: Scene) -> None:
    await scene.deploy(WILDCARD, "a.org")
    async with scene.leader("sleep 99"):
        await wait_until(lambda: scene.certificate("a.org").credential)
        assert scene.certificate().order is not None


async def test_leader_without_a_hook_places_no_order(scene: Scene) -> None:
    await scene.deploy(WILDCARD)
    async with scene.leader(None):
        await wait_until(lambda: scene.certificate().error)
    assert (scene.certificate().error, scene.server.requests) == (dns_hook.MISSING, [])
