"""A daemon starts with damaged state files, and each remedy that `doctor` prints works."""

import json
from collections.abc import Callable, Generator
from pathlib import Path

import pytest

from cluster.formats.local_cluster import Layout
from cluster.images.distribution.host_settings import REGISTRIES_CONF
from cluster.model.cluster import REPLACEMENT_DELAY_S
from deploy.demo.registry.server import Registry, write_registries_conf
from tests.e2e.docker_cli import Docker
from tests.e2e.lab import (
    api_of,
    create_web,
    delayed_replacement,
    local_cluster,
    managers,
    responding_task,
    short_directory,
    wait_until,
)
from tests.e2e.node_control import hivewire, stopped
from tests.support.prerequisites import CLUSTER_CONTAINERS, DOCKER, requires
from tests.support.recovery import assert_recovered
from tests.support.state_files import DAMAGES, put_back, replaceable, unclassified

pytestmark = [
    pytest.mark.promise("damaged-state"),
    requires(CLUSTER_CONTAINERS, DOCKER),
    pytest.mark.slow,
]
VICTIM = "m3"
SCRIPT = "trap exit TERM; echo start >>/data/log; echo hello; sleep 900 & wait"
ON_VICTIM = f"--constraint node.hostname=={VICTIM}"


def damage_reports(layout: Layout, node: str) -> str:
    """Return the output of `doctor` as one line if it mentions damage, or else ""."""
    text = " ".join(hivewire(layout, node, "doctor", code=None).split())
    return text if "damaged" in text else ""


def wait_for_report(layout: Layout, node: str, *words: str) -> None:
    text = wait_until("doctor reports the damage", lambda: damage_reports(layout, node))
    assert all(word in text for word in words), text
    assert "node-error" not in text, "the damage is reported once"


def swarm_info(layout: Layout, node: str) -> dict[str, object]:
    return dict(json.loads(api_of(layout, node).call("GET", "/info"))["Swarm"])


@pytest.fixture(scope="module")
def layout(registry: Registry, tmp_path_factory: pytest.TempPathFactory) -> Generator[Layout]:
    """Yield three managers, the last with a published service, a volume, a secret and images."""
    conf = tmp_path_factory.mktemp("registry") / "registries.conf"
    write_registries_conf(conf, registry.address)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(REGISTRIES_CONF, str(conf))
        with (
            local_cluster(short_directory(), 3, 0) as made,
            delayed_replacement(made, REPLACEMENT_DELAY_S),
        ):
            create_web(api_of(made, "m1"), replicas=1, port=8080)
            hivewire(made, "m1", f"secret create password {conf}")
            hivewire(made, VICTIM, "volume create --label a=b idle")
            options = f"{ON_VICTIM} --secret password --mount src=data,dst=/data --network shop"
            hivewire(made, "m1", f"service create -q --name db {options} alpine sh -c", SCRIPT)
            hivewire(made, "m1", f"service create -q --name job --mode replicated-job {ON_VICTIM}",
                     "alpine", "true")  # fmt: skip
            Docker(made, 2, conf.parent)("run", "-d", "alpine", "sleep", "900")
            yield made


@pytest.fixture
def docker(layout: Layout, tmp_path: Path) -> Docker:
    return Docker(layout, 2, tmp_path)


@pytest.fixture
def assert_db_runs_on(layout: Layout) -> Callable[[], None]:
    """Return a check that the victim's database has neither stopped nor started again."""
    log = layout.data_root(layout.node(VICTIM)) / "docker/volumes/data/_data/log"

    def starts() -> tuple[str, list[str]]:
        return log.read_text(), [task.id for task in api_of(layout, "m1").running("db")]

    before = wait_until("db runs", lambda: all(found := starts()) and found)

    def check() -> None:
        wait_until("db still runs", lambda: starts() == before)
        command = "exec db.1 cat /run/secrets/password"
        wait_until(
            "exec works", lambda: "[[registry]]" in hivewire(layout, "m1", command, code=None)
        )

    return check


def test_every_file_is_classified(layout: Layout, assert_db_runs_on: Callable[[], None]) -> None:
    assert_db_runs_on()
    root = layout.data_root(layout.node(VICTIM))
    of_local_cluster = {root / "node.netns", layout.log(layout.node(VICTIM))}
    assert unclassified(root, root / "run", layout.images) <= of_local_cluster


@pytest.mark.remedy("volume-options-lost", "raft-damaged", "gossip-key-damaged")
def test_volumes_raft_and_gossip_key_are_kept_until_their_remedies(
    layout: Layout, docker: Docker, assert_db_runs_on: Callable[[], None]
) -> None:
    with stopped(layout, VICTIM) as root:
        paths = [root / name for name in ("volumes.json", "raft/log", "gossip.secret")]
        for path in paths:
            DAMAGES["zeros at the end" if path.name == "log" else "truncated"](path)
        before = list(map(Path.read_bytes, paths))
    wait_for_report(layout, VICTIM, "raft/log", "gossip.secret", "volume create idle")
    assert_db_runs_on()
    assert not swarm_info(layout, VICTIM)["ControlAvailable"]
    hivewire(layout, VICTIM, "volume prune --all --force")
    assert "was damaged" in docker("run", "--rm", "-v", "idle:/v", "alpine", "true", code=125)
    assert (root / "docker/volumes/idle/_data").exists()
    assert list(map(Path.read_bytes, paths)) == before

    for command in ("volume create --label a=b idle", "volume create data"):
        hivewire(layout, VICTIM, command)
    assert "in use" in hivewire(layout, VICTIM, "volume rm --offline data", code=1)
    hivewire(layout, "m1", f"node demote {VICTIM}")
    wait_until("the manager is gone", lambda: "raft/log" not in damage_reports(layout, VICTIM))
    hivewire(layout, "m1", f"node promote {VICTIM}")
    wait_until("it is a manager", lambda: swarm_info(layout, VICTIM)["ControlAvailable"])
    with stopped(layout, VICTIM):
        (root / "gossip.secret").unlink()
    assert_recovered(layout)
    assert not damage_reports(layout, VICTIM)
    assert managers(api_of(layout, VICTIM)) == {"m1", "m2", VICTIM}
    assert_db_runs_on()


@pytest.mark.parametrize("damage", ["garbage", "directory"])
def test_replaceable_files_are_rebuilt_while_tasks_run(
    layout: Layout, docker: Docker, assert_db_runs_on: Callable[[], None], damage: str
) -> None:
    with stopped(layout, VICTIM) as root:
        for path in replaceable(root, root / "run", layout.images):
            if damage != "directory" or path.name != "alive":  # that would restart the task
                DAMAGES[damage](path)
    assert_db_runs_on()
    assert not damage_reports(layout, VICTIM)
    assert docker("run", "--rm", "alpine", "echo", "hello").endswith("hello")
    if damage == "directory":
        assert_recovered(layout)


@pytest.mark.remedy("identity-damaged")
def test_identity_is_restored_from_a_copy_or_replaced_by_joining_again(
    layout: Layout, assert_db_runs_on: Callable[[], None]
) -> None:
    with stopped(layout, VICTIM) as root:
        key = root / "certificates/node.key"
        content = key.read_bytes()
        DAMAGES["zeros"](key)
    wait_for_report(layout, VICTIM, "certificates/node.key", "swarm leave --force")
    assert swarm_info(layout, VICTIM)["LocalNodeState"] == "error"
    assert responding_task(layout, layout.node(VICTIM))
    put_back(key, content)
    assert_db_runs_on()
    assert not damage_reports(layout, VICTIM)

    with stopped(layout, VICTIM):
        (root / "node.json").unlink()
    wait_for_report(layout, VICTIM, "node.json")
    token = hivewire(layout, "m1", "swarm join-token -q worker")
    join = f"swarm join --token {token} {layout.node('m1').address}"
    for refused in ("swarm init", "swarm init --force-new-cluster", "swarm leave", join):
        hivewire(layout, VICTIM, refused, code=1)
    assert (root / "raft/log").exists()
    hivewire(layout, VICTIM, "swarm leave --force")
    assert not any((root / "tasks").iterdir())
    assert (root / "docker/volumes/data/_data/log").read_text() == "start\n"
    hivewire(layout, VICTIM, join)
    assert_recovered(layout)
    assert not damage_reports(layout, VICTIM)
