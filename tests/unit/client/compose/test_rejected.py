"""A key that confines a task, or changes its data or what runs, takes effect or is rejected."""

from contextlib import suppress
from random import Random

import pytest

from cluster.client.compose.tree import ComposeError
from cluster.formats.engine_api.fields import Fields
from cluster.formats.engine_api.mounts import mount_view, read_mounts
from cluster.formats.engine_api.service_spec import read_service_spec
from cluster.model.container import parse_tmpfs
from cluster.model.errors import InvalidArgumentError
from cluster.model.service import TaskSpec
from tests.unit.client.compose.stack_files import deploy

pytestmark = pytest.mark.promise("effective-settings")


def document(keys: str) -> str:
    return f"services: {{a: {{image: x, {keys}}}}}"


def task(keys: str) -> TaskSpec:
    stack = deploy(document(keys))
    assert stack.notes == []
    return read_service_spec(stack.services[0]).task


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("security_opt: ['seccomp=profile.json']", "seccomp=profile.json is not supported"),
        ("security_opt: ['apparmor:mine']", "apparmor:mine is not supported"),
        ("security_opt: ['label:level:s0']", "label:level:s0 is not supported"),
        ("runtime: runsc", "runsc is not supported"),
        ("ipc: none", "none is not supported"),
        ("userns_mode: keep-id", "keep-id is not supported"),
        ("volumes: ['/a:/a:RO']", "invalid option 'RO'"),
        ("volumes: ['/a:/a:ro,noexec']", "invalid option 'noexec'"),
        ("volumes: ['/a:/b:/c']", "invalid option '/c'"),
        ("tmpfs: '/t:nr_inodes=9'", "invalid option 'nr_inodes=9'"),
        ("mem_limit: 1g, memswap_limit: 1g", "as much swap as its memory limit"),
        ("mem_limit: 1g, memswap_limit: much", "memswap_limit"),
        ("post_start: [{command: seed}]", "use `pre_start`"),
        ("platform: linux/arm/v7", "expected linux/amd64 or linux/arm64"),
        ("platform: windows/amd64", "expected linux/amd64 or linux/arm64"),
    ],
)
def test_key_without_its_effect_is_rejected(keys: str, message: str) -> None:
    with pytest.raises(ComposeError) as caught:
        deploy(document(keys))
    (problem,) = caught.value.problems
    assert message in str(problem)


def test_network_without_ipv4_is_rejected() -> None:
    with pytest.raises(ComposeError, match="every network has IPv4"):
        deploy("{services: {a: {image: x}}, networks: {default: {enable_ipv4: false}}}")


@pytest.mark.parametrize(
    "keys",
    [
        "privileged: true",
        "pid: host",
        "ipc: 'service:a'",
        "runtime: nvidia",
        "security_opt: ['seccomp=unconfined']",
        "mem_limit: 1g, memswap_limit: 2g",
        "mem_limit: 1g, memswap_limit: -1",
        "tmpfs: '/t:noatime'",
    ],
)
def test_request_for_more_keeps_its_note(keys: str) -> None:
    (note,) = deploy(document(keys)).notes
    assert "is ignored" in note


def test_empty_value_asks_for_nothing() -> None:
    assert task("cpuset: '', post_start: [], platform: ''") == task("")


def test_readonly_means_ro() -> None:
    assert task("volumes: ['/a:/a:readonly']").mounts[0].is_read_only


def test_tmpfs_has_its_owner() -> None:
    (mount,) = task("tmpfs: '/t:uid=1,exec,gid=70,uid=1000,mode=0700'").mounts
    assert (mount.uid, mount.gid, mount.mode, mount.is_executable) == (1000, 70, 0o700, True)


@pytest.mark.parametrize(
    ("keys", "nano_cpus"),
    [
        ("cpu_quota: 50000", 500_000_000),
        ("cpu_quota: 50000, cpu_period: 25000", 2_000_000_000),
        ("cpu_quota: -1", 0),
    ],
)
def test_cpu_quota_limits_the_cpu(keys: str, nano_cpus: int) -> None:
    assert task(keys).limits.nano_cpus == nano_cpus


def test_platform_selects_its_nodes() -> None:
    assert task("platform: linux/amd64").placement.constraints == ("node.platform.arch==x86_64",)


@pytest.mark.parametrize("seed", range(3))
def test_tmpfs_options_are_rejected_or_survive_the_round_trip(seed: int) -> None:
    rng = Random(seed)
    words = ["exec", "noexec", "ro", "uid", "uid=", "uid=7", "gid=9", "gid=-1", "uid=me", "uid=²"]
    words += [f"uid={2**32 - 1}", "uid=1=2", "size=1m"]
    accepted = 0
    for _ in range(200):
        item, _ = parse_tmpfs("/t", ",".join(rng.choices(words, k=rng.randrange(4))))
        with suppress(InvalidArgumentError):
            (mount,) = read_mounts(Fields({"Mounts": [item]}))
            accepted += 1
            assert (mount.uid, mount.gid) in ((0, 0), (7, 0), (0, 9), (7, 9))
            assert read_mounts(Fields({"Mounts": [mount_view(mount)]})) == (mount,)
    assert 0 < accepted < 200
