"""Images that nodes fetch from each other. Unlike a local cluster, each node has its own store."""

import base64
import json
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import docker
import pytest

from deploy.demo.registry import server
from deploy.demo.registry.images import base
from deploy.demo.registry.packing import Layer, archive
from tests.e2e.lab import wait_until
from tests.support.image_archives import docker_entries, text_layer
from tests.system.applications.lab import Lab, Node, running_lab

ROOT = Path(__file__).parents[3]
CREATE = "service create --detach --restart-delay 1s --stop-grace-period 0s"


def load(node: Node, name: str, *layers: Layer) -> None:
    """Load an image that consists of busybox and `layers`."""
    path = node.log.with_name("image.tar")
    path.write_bytes(archive(docker_entries(([], [base(), *layers]))))
    image = node.docker(f"load --quiet --input {path}").split()[-1]
    node.docker(f"tag {image} {name}")


def digest_of(manager: Node, service: str) -> str:
    spec = json.loads(manager.api.call("GET", f"/services/{service}"))["Spec"]
    return str(spec["TaskTemplate"]["ContainerSpec"]["Image"]).partition("@")[2]


def blob_path(node: Node, digest: str) -> Path:
    return node.path(node.data_root / "images/blobs" / digest.replace(":", "/"))


def wait_for_copies(manager: Node, service: str, *nodes: str) -> None:
    """Wait until exactly `nodes` are up and have verified copies of each of a service's images."""

    def is_settled() -> bool:
        copies = json.loads(manager.api.call("GET", f"/services/{service}"))["ImageCopies"]
        return all(it["Nodes"] == list(nodes) for it in copies)

    wait_until(f"{nodes} have copies", is_settled)


def wait_for_content(node: Node, service: str, content: str) -> None:
    """Wait until a task of `service` runs on `node` with the file of `text_layer(content)`."""

    def has_content() -> bool:
        containers = node.docker(f"ps -q -f label=com.docker.swarm.service.name={service}")
        return any(content in node.docker(f"logs {it}") for it in containers.split())

    wait_until(f"{node.name} runs {content}", has_content)


def create(manager: Node, service: str, image: str, node: str) -> None:
    options = f"--name {service} --no-resolve-image --constraint node.hostname=={node}"
    manager.docker(f"{CREATE} {options} {image} sh -c 'cat /file; echo; exec sleep 1000'")


def steal(thief: Node, source: Node, image: str, blob: str) -> str:
    source_id = source.docker("info --format {{.Swarm.NodeID}}")
    program = f"{sys.executable} -m tests.e2e.malicious_worker {thief.data_root}"
    return thief.run(f"cd {ROOT}; {program} steal {source_id} {image} {blob}")


@pytest.mark.promise("image-available")
def test_task_starts_on_new_node_after_uploading_manager_died() -> None:
    with running_lab(managers=3, workers=1) as lab:
        m1, m2, m3, w1 = lab.nodes
        load(m3, "web:1", text_layer("first"))
        load(w1, "web:1", text_layer("forged"))
        create(m2, "web", "web:1", "m3")
        wait_for_copies(m1, "web", "m1", "m3")
        wait_for_content(m3, "web", "first")
        assert "in no registry" in m2.docker("run web:1 true", status=125)
        m1.docker("image prune --all --force")
        assert "keeps a copy" in m1.docker(f"rmi --force web@{digest_of(m1, 'web')}", status=1)

        m3.power_off()
        wait_for_copies(m1, "web", "m1", "m2")
        move = "--constraint-rm node.hostname==m3 --constraint-add node.hostname==w1"
        m1.docker(f"service update --detach --image web:1 {move} web")
        wait_for_content(w1, "web", "first")

        load(m2, "web:1", text_layer("second"))
        m1.docker("service update --detach --image web:1 web")
        wait_for_content(w1, "web", "second")
        wait_for_copies(m1, "web", "m1", "m2")
        tasks = m1.wait_running("web", 1)
        m2.docker("service update --image web:1 web")
        assert m1.wait_running("web", 1) == tasks
        assert lab.registry.requests == []


def create_thieves(manager: Node, worker: Node, name: str) -> list[str]:
    """Create idle services for managers that name an image without a login, before any grant."""
    worker.docker(f"pull {name}")
    (image,) = json.loads(worker.docker(f"image inspect {name}"))
    digest = image["RepoDigests"][0].partition("@")[2]
    thieves = {
        "by-id": image["Id"],
        "by-digest": f"{name}@{digest}",
        "by-outage": f"127.0.0.1:1/unreachable@{digest}",
    }
    options = "--replicas 0 --no-resolve-image --constraint node.role==manager"
    for thief, reference in thieves.items():
        manager.hivewire(f"{CREATE} {options} --name {thief} {reference}")
    return list(thieves)


def try_to_run(manager: Node, service: str) -> str:
    """Scale a service up, remove it once a task is `Running` or `Rejected`, and return which."""

    def outcomes() -> set[str]:
        states = manager.docker(f"service ps --format {{{{.CurrentState}}}} {service}")
        return {"Running", "Rejected"}.intersection(states.split())

    manager.docker(f"service scale --detach {service}=1")
    wait_until(f"{service} runs or is rejected", outcomes)
    outcome = max(outcomes())
    manager.docker(f"service rm {service}")
    return outcome


@pytest.mark.promise("image-available")
def test_private_image_outlives_its_login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    with running_lab() as lab:
        m1, w1, w2 = lab.nodes
        login = base64.b64encode(f"{server.USER}:{server.PASSWORD}".encode()).decode()
        logins = {"auths": {lab.registry.address: {"auth": login}}}
        (tmp_path / "config.json").write_text(json.dumps(logins))
        private = f"{lab.registry.address}/private"
        deploy = f"{CREATE} --with-registry-auth --constraint node.role==worker --name"
        thieves = create_thieves(m1, w1, f"{private}/api:1")
        with lab.scheduling_only_on("w1"):
            m1.hivewire(f"{deploy} api {private}/api:1")
            m1.hivewire(f"{deploy} db --mount source=data,target=/data {private}/db:2")
            m1.hivewire(f"{deploy} idle --replicas 0 {private}/idle:3")
            m1.hivewire(
                f"service update --detach --with-registry-auth --image {private}/idle:4 idle"
            )
            m1.hivewire(f"{deploy} public --replicas 0 {lab.registry.address}/shop/public:5")
            m1.wait_running("api", 1)
            m1.wait_running("db", 1)
        spares = m1.path(m1.data_root / "images/spares/names")
        wait_until("m1 has copies", lambda: len(list(spares.glob("*.json"))) == 4)
        monkeypatch.setattr(server, "PASSWORD", "changed")
        m1.docker("image prune --all --force")

        assert {it: try_to_run(m1, it) for it in thieves} == dict.fromkeys(thieves, "Rejected")
        digest = digest_of(m1, "api")
        assert "not assigned" in steal(w2, m1, digest, digest)
        for name in (f"{private}/api", "127.0.0.1:1/unreachable"):
            assert "private image" in m1.hivewire(f"{CREATE} {name}@{digest}", status=1)

        m1.hivewire("volume move data w2")
        assert m1.wait_running("db", 1)[0].node == "w2"
        w1.power_off()
        m1.hivewire("node update --availability drain w1")
        wait_until("api moves", lambda: m1.wait_running("api", 1)[0].node == "w2")
        assert "4" in m1.hivewire("service run idle -- cat /srv/www/tag").split()
        m1.hivewire("service rollback --detach idle")
        m1.hivewire("service scale idle=1 public=1")
        m1.hivewire("node update --availability drain w2")
        m1.hivewire("service update --detach --constraint-rm node.role==worker idle")
        wait_until("idle moves", lambda: m1.wait_running("idle", 1)[0].node == "m1")

        def is_released() -> bool:
            m1.docker("image prune --all --force")
            return not any("api@" in it.read_text() for it in spares.glob("*.json"))

        m1.hivewire("service rm api")
        wait_until("m1 releases it", is_released)


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab() as running:
        yield running


@pytest.mark.promise("image-available")
@pytest.mark.parametrize("verdict", ["reject", "drop"])
def test_image_comes_from_another_worker_while_registry_is_down(lab: Lab, verdict: str) -> None:
    m1 = lab["m1"]
    with lab.scheduling_only_on("w1"):
        m1.docker(f"{CREATE} --name {verdict} nginx:{verdict}")
        m1.wait_running(verdict, 1)
    with lab.registry_down(verdict), lab.scheduling_only_on("w2"):
        m1.docker(f"service scale --detach {verdict}=2")
        m1.wait_running(verdict, 2)
    assert [(it.node, it.error) for it in m1.tasks(verdict)] == [("w1", ""), ("w2", "")]
    m1.docker(f"service rm {verdict}")


@pytest.mark.promise("image-access")
def test_malicious_worker_reads_only_assigned_images(lab: Lab) -> None:
    m1, w1, w2 = lab.nodes
    for name, node in (("secret", w1), ("own", w2)):
        load(m1, f"{name}:latest", text_layer(name))
        create(m1, name, name, node.name)
        wait_for_content(node, name, name)
    secret, own = digest_of(m1, "secret"), digest_of(m1, "own")

    assert "received" in steal(w2, m1, own, own)
    for source in (m1, w1):
        assert "not assigned" in steal(w2, source, secret, secret)
        assert "NotFoundError" in steal(w2, source, own, secret)
    m1.docker("service rm secret own")


def test_stack_by_tag_and_service_by_id_with_other_clients(lab: Lab) -> None:
    m1, w1, w2 = lab.nodes
    command = ["sh", "-c", "cat /file; echo; exec sleep 1000"]
    placement = {"constraints": ["node.hostname==w2"]}
    web = {"image": "acme/web:1", "command": command, "deploy": {"placement": placement}}
    stack = json.dumps({"version": "3.8", "services": {"web": {**web, "stop_signal": "SIGKILL"}}})
    lab.registry.requests.clear()
    for version in ("one", "two"):
        load(m1, "acme/web:1", text_layer(version))
        m1.docker("stack deploy --compose-file - shop", stdin=stack)
        wait_for_content(w2, "shop_web", version)

    with closing(docker.DockerClient(f"unix://{m1.socket}", version="auto")) as client:
        layers = [base(), text_layer("nameless")]
        (image,) = client.images.load(archive(docker_entries(([], layers))))
        client.services.create(str(image.id), command, name="id", constraints=["node.hostname==w1"])
    wait_for_content(w1, "id", "nameless")
    m1.docker(f"tag {image.id} named")
    m1.docker("service update --detach --force --stop-grace-period 0s id")
    wait_for_copies(m1, "id", "m1", "w1")
    assert lab.registry.requests == []

    m1.docker("pull acme/web:1")
    m1.docker("stack deploy --compose-file - shop", stdin=stack)
    copies = json.loads(m1.api.call("GET", "/services/shop_web"))["ImageCopies"]
    assert len(copies) == 1
    assert digest_of(m1, "shop_web") not in copies[0]["Image"]
    m1.docker("service rm id shop_web")


def test_volume_move_fetches_a_local_image_first(lab: Lab) -> None:
    m1 = lab["m1"]
    load(m1, "db:latest", text_layer("db"))
    with lab.scheduling_only_on("w1"):
        m1.docker(f"{CREATE} --name db --mount source=data,target=/data db sleep 1000")
        m1.wait_running("db", 1)
    wait_for_copies(m1, "db", "m1", "w1")
    assert "Pulling db" in m1.hivewire("volume move data w2")
    assert m1.wait_running("db", 1)[0].node == "w2"
    m1.docker("service rm db")


def test_corrupt_copy_does_not_count_and_task_recovers_with_its_source(lab: Lab) -> None:
    m1, w1, w2 = lab.nodes
    load(m1, "app:latest", text_layer("precious"))
    create(m1, "app", "app", "w1")
    wait_for_content(w1, "app", "precious")
    wait_for_copies(m1, "app", "m1", "w1")

    layer = json.loads(blob_path(w1, digest_of(m1, "app")).read_bytes())["layers"][-1]["digest"]
    blob_path(w1, layer).write_text("forged")
    m1.stop_daemon()  # a new leader does not wait for the next periodic audit
    m1.start_daemon()
    wait_for_copies(m1, "app", "m1", "w2")
    assert "hivewire_cluster_image_copies{" in m1.api.call("GET", "/metrics").decode()

    m1.docker("service scale --detach app=0")
    wait_until("w1 releases its copy", lambda: "app@" in w1.docker("image prune --all --force"))
    w2.stop_daemon()
    blob_path(m1, layer).unlink()
    m1.docker("service scale --detach app=1")
    wait_until(
        "the task explains its failure",
        lambda: any("no reachable node has the image" in it.error for it in m1.tasks("app")),
    )
    w2.start_daemon()
    wait_for_content(w1, "app", "precious")
