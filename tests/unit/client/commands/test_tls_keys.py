"""Which nodes receive the sites' private keys, from the command line to the assignment."""

from unittest.mock import Mock

import pytest

from cluster.api.swarm import tls_keys
from cluster.control.certificates.acme_certificates import due
from cluster.dispatch.assignments import assignment_of
from cluster.dispatch.snapshot_view import view_of
from cluster.endpoint_records.issue import Issuer
from cluster.model.errors import UnavailableError
from cluster.model.https.acme_certificate import AcmeCertificate
from cluster.model.https.settings import Https
from cluster.model.ids import FileId, NodeId, ServiceId
from cluster.model.node import NodeState, Role
from cluster.model.secret_config import FileKind, SecretOrConfig
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.state.changes import PutCertificate, PutFile, PutNode, PutService, SetNodeState
from tests.fakes.backend import make_node
from tests.unit.client.conftest import Shell

DIRECTORY = "https://ca.test/directory"
CONSTRAIN = ("swarm", "update", "--tls-constraint")


@pytest.fixture(autouse=True)
async def sites(shell: Shell) -> None:
    """Add a worker w1, an ACME site and a site with its own key to the manager n1."""
    await shell.run("swarm", "update", "--acme-directory", DIRECTORY, "--acme-agree")
    https = {"a": Https(("a.org",), 80, is_automatic=True), "b": Https(("b.org",), 80, "pair")}
    specs = [ServiceSpec(name, TaskSpec("host"), https=it) for name, it in https.items()]
    await shell.backend.propose([
        PutNode(make_node(NodeId("w1"), "w1", Role.WORKER, 2)),
        PutFile(SecretOrConfig(id=FileId("f"), kind=FileKind.SECRET, name="pair", data=b"key")),
        PutCertificate(AcmeCertificate("a.org", DIRECTORY, FileId("acme"), b"key", 9e9, 8e9)),
        *(PutService(Service(ServiceId(spec.name), spec)) for spec in specs),
    ])  # fmt: skip


def key_counts(shell: Shell) -> dict[str, int]:
    view = view_of(shell.backend.snapshot())
    return {it.hostname: len(assignment_of(view, it.id, Issuer()).files) for it in view.info.nodes}


async def test_drained_node_gets_no_site_key(shell: Shell) -> None:
    for availability, count in (("drain", 0), ("pause", 2), ("active", 2)):
        await shell.run("node", "update", "--availability", availability, "w1")
        assert key_counts(shell) == {"n1": 2, "w1": count}


async def test_only_nodes_that_meet_the_constraint_get_keys(shell: Shell) -> None:
    await shell.run("node", "update", "--label-add", "tls=true", "w1")
    await shell.run(*CONSTRAIN, "node.labels.tls==true")
    assert key_counts(shell) == {"n1": 0, "w1": 2}
    await shell.run(*CONSTRAIN, "")
    assert key_counts(shell) == {"n1": 2, "w1": 2}


async def test_self_reported_or_malformed_constraint_is_rejected(shell: Shell) -> None:
    for key in ("Node.Hostname", "node.ip", "node.platform.os", "engine.labels.a", "node.labels."):
        assert "invalid TLS constraint key" in await shell.run(*CONSTRAIN, f"{key}!=x", code=1)
    assert "manager or worker" in await shell.run(*CONSTRAIN, "node.role!=workers", code=1)
    assert "expected one operator" in await shell.run(*CONSTRAIN, "node.id", code=1)


async def test_last_tls_node_is_drained_only_after_all_other_nodes(shell: Shell) -> None:
    assert "no node would be left" in await shell.run(*CONSTRAIN, "node.labels.a==b", code=1)
    await shell.run(*CONSTRAIN, "node.role==manager")
    drain = ("node", "update", "--availability", "drain")
    assert "no node would be left" in await shell.run(*drain, "n1", code=1)
    await shell.run(*drain, "w1")
    await shell.run(*drain, "n1")
    assert key_counts(shell) == {"n1": 0, "w1": 0}


@pytest.mark.promise("retired-secrets")
@pytest.mark.parametrize("options", [("--force",), ()])
async def test_node_rm_replaces_the_acme_keys_and_names_the_others(
    shell: Shell, options: tuple[str, ...]
) -> None:
    await shell.backend.commit([SetNodeState(NodeId("w1"), NodeState.DOWN, "")])
    assert "secrets manually: pair" in await shell.run("node", "rm", *options, "w1")
    assert [it.name for it in due(shell.backend.snapshot(), 1.0)] == ["a.org"]
    assert key_counts(shell) == {"n1": 2}


async def test_refused_node_rm_replaces_no_key(shell: Shell) -> None:
    await shell.run("node", "rm", "w1", code=1)
    assert not due(shell.backend.snapshot(), 1.0)


async def test_node_rm_names_the_command_if_it_cannot_replace_the_keys(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_keys, "_renew_now", Mock(side_effect=UnavailableError("no quorum")))
    assert "hivewire swarm rotate-tls-keys" in await shell.run("node", "rm", "--force", "w1")
    assert "w1" not in shell.backend.snapshot().nodes


async def test_rotation_renews_certificates_and_serves_the_old_meanwhile(shell: Shell) -> None:
    assert not due(shell.backend.snapshot(), 1.0)
    assert "new certificates for a.org." in await shell.run("swarm", "rotate-tls-keys")
    assert [it.name for it in due(shell.backend.snapshot(), 1.0)] == ["a.org"]
    assert key_counts(shell) == {"n1": 2, "w1": 2}


async def test_down_node_neither_terminates_tls_nor_runs_tasks(shell: Shell) -> None:
    await shell.backend.commit([SetNodeState(NodeId("w1"), NodeState.DOWN, "")])
    assert "no node would be left" in await shell.run(*CONSTRAIN, "node.role==worker", code=1)
    await shell.run("node", "update", "--availability", "drain", "n1")


async def test_node_can_be_updated_while_the_only_tls_node_is_down(shell: Shell) -> None:
    await shell.run(*CONSTRAIN, "node.role==worker")
    await shell.backend.commit([SetNodeState(NodeId("w1"), NodeState.DOWN, "")])
    await shell.run("node", "update", "--label-add", "a=b", "n1")


async def test_passthrough_site_needs_no_tls_node(shell: Shell) -> None:
    await shell.run("service", "rm", "a", "b")
    labels = ("hivewire.https=c.org", "hivewire.https.port=80", "hivewire.https.tls=passthrough")
    await shell.run("service", "create", "-d", *(f"--label={it}" for it in labels), "host", "true")
    await shell.run(*CONSTRAIN, "node.labels.a==b")


async def test_node_rm_prints_no_warning_if_all_keys_are_from_acme(shell: Shell) -> None:
    await shell.run("service", "rm", "b")
    assert "TLS keys" not in await shell.run("node", "rm", "--force", "w1")
