"""The root CAs that a member takes from its manager."""

from pathlib import Path
from random import Random
from unittest.mock import Mock

from cluster.ca.files import CertificateDirectory, Credentials
from cluster.formats.pki.certificates import issue, new_request, new_root_ca
from cluster.model.assignment import ClusterInfo
from cluster.model.node import Role
from cluster.node.member.trust import TrustManager
from tests.unit.ca.identities import CLUSTER, LIFETIME_S, NODE, NOW


def test_lagging_manager_cannot_remove_the_root_of_the_own_certificate(tmp_path: Path) -> None:
    old, new, request = new_root_ca(NOW), new_root_ca(NOW), new_request()
    certificate = issue(
        new,
        request.csr,
        node=NODE,
        role=Role.WORKER,
        cluster=CLUSTER,
        now=NOW,
        validity_s=LIFETIME_S,
    )
    credentials = Credentials(old.certificate + new.certificate, certificate, request.key)
    directory = CertificateDirectory(tmp_path)
    directory.save(credentials)
    trust = TrustManager(
        certificates=directory,
        credentials=credentials,
        identity=directory.check(),
        contexts=Mock(),
        renew=Mock(),
        announce=Mock(),
        restart_member=Mock(),
        has_transfers=lambda: False,
        clock=lambda: NOW,
        rng=Random(1),
    )
    trust.update(ClusterInfo(CLUSTER, ca=old.certificate))
    assert directory.load(NOW)[0] == credentials
    trust.update(ClusterInfo(CLUSTER, ca=new.certificate))
    assert directory.load(NOW)[0].ca == new.certificate
