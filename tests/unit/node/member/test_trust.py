"""The root CAs that a member takes from its manager."""

import asyncio
from hashlib import sha256
from pathlib import Path
from random import Random
from unittest.mock import Mock

from cluster.ca.files import CertificateDirectory, Credentials
from cluster.formats.pki.certificates import issue, new_request, new_root_ca
from cluster.model.assignment import ClusterInfo
from cluster.model.errors import UnavailableError
from cluster.model.node import Role
from cluster.node.member.open_requests import TRANSFER_HOLD_S
from cluster.node.member.trust import TrustManager
from tests.unit.ca.identities import CLUSTER, LIFETIME_S, NODE, NOW
from tests.unit.virtual_time import stall, virtual


def trust_manager(path, issuer, other, *, renew=None, has_transfers=lambda: False):
    """Return the manager and directory of a node that trusts two roots."""
    request = new_request()
    certificate = issue(
        issuer,
        request.csr,
        node=NODE,
        role=Role.WORKER,
        cluster=CLUSTER,
        now=NOW,
        validity_s=LIFETIME_S,
    )
    credentials = Credentials(other.certificate + issuer.certificate, certificate, request.key)
    directory = CertificateDirectory(path)
    directory.save(credentials)
    trust = TrustManager(
        certificates=directory,
        credentials=credentials,
        identity=directory.check(),
        contexts=Mock(),
        renew=renew,
        announce=Mock(),
        restart_member=Mock(),
        has_transfers=has_transfers,
        clock=lambda: NOW,
        rng=Random(1),
    )
    return trust, directory


def test_lagging_manager_cannot_remove_the_root_of_the_own_certificate(tmp_path: Path) -> None:
    old, new = new_root_ca(NOW), new_root_ca(NOW)
    trust, directory = trust_manager(tmp_path, new, old)
    credentials, _ = directory.load(NOW)
    trust.update(ClusterInfo(CLUSTER, ca=old.certificate))
    assert directory.load(NOW)[0] == credentials
    trust.update(ClusterInfo(CLUSTER, ca=new.certificate))
    assert directory.load(NOW)[0].ca == new.certificate


@virtual
async def test_overlapping_transfers_delay_a_rotation_only_for_the_limit(tmp_path: Path) -> None:
    async def renew(_csr: bytes, _role: Role) -> bytes:
        renewed.set()
        raise UnavailableError("no manager")

    old, new, renewed = new_root_ca(NOW), new_root_ca(NOW), asyncio.Event()
    trust, _ = trust_manager(tmp_path, old, new, renew=renew, has_transfers=lambda: True)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(trust.run())
        trust.update(ClusterInfo(CLUSTER, issuer=sha256(old.certificate).digest()))
        stall(2 * TRANSFER_HOLD_S)
        rotated = ClusterInfo(CLUSTER, issuer=sha256(new.certificate).digest())
        trust.update(rotated)
        await asyncio.sleep(1)
        stall(TRANSFER_HOLD_S - 60)
        trust.update(rotated)
        await asyncio.sleep(30)
        assert not renewed.is_set()
        await asyncio.sleep(60)
        assert renewed.is_set()
        running.cancel()
