"""The ACME options of `swarm init` and `swarm update`."""

from pathlib import Path

import pytest

from cluster.model.cluster import Acme, ClusterSpec
from cluster.model.errors import FailedPreconditionError
from cluster.model.https.acme_certificate import AcmeCertificate
from cluster.model.protocol_level import PREVIOUS_LEVEL, check_features
from cluster.state.changes import PutCertificate
from tests.unit.client.conftest import Shell
from tests.unit.dataplane.proxy.authority import authority

KEY = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W"
UPDATE = ("swarm", "update")
BIND = ("--acme-eab-kid", "kid-1", "--acme-eab-hmac-key-file", "-")


def spec(shell: Shell) -> ClusterSpec:
    cluster = shell.backend.snapshot().cluster
    assert cluster is not None
    return cluster.spec


@pytest.mark.promise("secret-storage")
async def test_external_account_key_is_stored_but_never_shown(outside: Shell) -> None:
    init = ("swarm", "init", "--acme-directory", "https://a/dir", *BIND)
    shown = await outside.run(*init, stdin=f"{KEY}\r\n")
    shown += await outside.run(*UPDATE, "--acme-agree")
    shown += await outside.run(*UPDATE, "--task-history-limit", "9")
    assert (spec(outside).acme.eab_key_id, spec(outside).acme.eab_hmac_key) == ("kid-1", KEY)
    shown += await outside.run(*UPDATE, *BIND, stdin=KEY)
    shown += await outside.run(*UPDATE, *BIND, stdin=f"hmac: {KEY}", code=1)
    shown += await outside.run("info", "--format", "json")
    assert "kid-1" in shown
    assert KEY not in shown + spec(outside).docker + repr(spec(outside))


@pytest.mark.parametrize(
    "options",
    [("--acme-directory", "https://b/dir"), ("--acme-eab-kid", "", "--acme-profile", "")],
)
async def test_binding_and_profile_end_on_request_or_with_their_ca(
    shell: Shell, options: tuple[str, ...]
) -> None:
    first = ("--acme-directory", "https://a/dir", "--acme-profile", "shortlived", *BIND)
    await shell.run(*UPDATE, *first, stdin=KEY)
    assert spec(shell).acme.profile == "shortlived"
    await shell.run(*UPDATE, *options)
    assert spec(shell).acme == Acme(spec(shell).acme.directory)


async def test_half_a_binding_is_rejected(shell: Shell) -> None:
    assert "requires --acme-eab-hmac-key-file" in await shell.run(*UPDATE, *BIND[:2], code=2)
    assert "provided together" in await shell.run(*UPDATE, *BIND[2:], stdin=KEY, code=1)
    assert "is empty" in await shell.run(*UPDATE, *BIND, stdin="\n", code=1)


@pytest.mark.parametrize("settings", [Acme(eab_key_id="k", eab_hmac_key=KEY), Acme(profile="p")])
def test_new_settings_wait_for_the_end_of_an_upgrade(settings: Acme) -> None:
    with pytest.raises(FailedPreconditionError, match="does not support ACME"):
        check_features(ClusterSpec(acme=settings), PREVIOUS_LEVEL)


async def test_corrected_setting_ends_the_backoff_but_not_retry_after(shell: Shell) -> None:
    failed = AcmeCertificate("a.org", error="no", failures=3, retry_at=9e9, not_before=8e9)
    await shell.backend.transact(lambda _: ([PutCertificate(failed)], None))
    await shell.run(*UPDATE, "--task-history-limit", "9")
    assert shell.backend.snapshot().certificates["a.org"].retry_at == 9e9
    await shell.run(*UPDATE, "--acme-mail", "me@b.org")
    stored = shell.backend.snapshot().certificates["a.org"]
    assert (stored.retry_at, stored.not_before) == (0.0, 8e9)


async def test_ca_file_is_rejected_unless_openssl_reads_it(shell: Shell, tmp_path: Path) -> None:
    root, path = authority().pem.decode(), tmp_path / "ca.pem"
    path.write_text(root.rstrip() + root)
    assert "line of its own" in await shell.run(*UPDATE, "--acme-ca", str(path), code=1)
    path.write_text(root, "utf-16")
    assert "ca.pem" in await shell.run(*UPDATE, "--acme-ca", str(path), code=1)
    path.write_text(root, "utf-8-sig")
    await shell.run(*UPDATE, "--acme-ca", str(path))
    assert spec(shell).acme.ca_certificate == root
