"""A database in an image's `VOLUME` keeps its rows with both clients, and through each remedy."""

import json
import re
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from cluster.api.admission.bound_data import script
from cluster.formats.local_cluster import Layout
from tests.support.clusters.base import HIVEWIRE, run
from tests.support.clusters.local import LocalCluster, LocalHost
from tests.support.prerequisites import CLUSTER_CONTAINERS, DOCKER, requires
from tests.support.remedies import printed_commands

pytestmark = [
    pytest.mark.promise("data-stays-mounted"),
    requires(CLUSTER_CONTAINERS, DOCKER),
    pytest.mark.shared_cluster,
]
DATABASE = {"image": "test/volume", "command": "sleep 1000", "stop_grace_period": "0s"}
"""Its image has `VOLUME /data`."""


@dataclass(frozen=True)
class Project:
    """A stack with the service `db`."""

    manager: LocalHost
    directory: Path
    name: str

    @property
    def service(self) -> str:
        return f"{self.name}_db"

    def write(self, volume: dict[str, str] | None = None, **keys: object) -> None:
        """Write the Compose file, whose top-level volume `data` has the definition `volume`."""
        document = {"version": "3.9", "services": {"db": DATABASE | keys}}
        text = json.dumps({**document, "volumes": {"data": volume or {}}})
        (self.directory / "compose.yaml").write_text(text)

    def deploy(self, client: str = "hivewire", options: str = "", status: int = 0) -> str:
        command = f"stack deploy -c {self.directory}/compose.yaml {options} {self.name}"
        if client == "docker":
            return self.manager.docker(command, status=status)
        return self.manager.hivewire(command.replace("deploy", "deploy --detach", 1), status=status)

    def follow(self, refusal: str, heading: str) -> None:
        """Run the printed commands in a shell."""
        commands = " && ".join(f"hivewire {it}" for it in printed_commands(refusal, heading))
        client = f'hivewire() {{ {HIVEWIRE} -H unix://{self.manager.socket} "$@"; }}'
        run("sh", "-c", f"cd {self.directory}; {client}; {commands}")

    def shell(self, command: str) -> str:
        self.manager.wait_running(self.service, 1)
        return self.manager.hivewire(f"exec {self.service} -- sh -c '{command}'")


@pytest.fixture
def project(layout: Layout, tmp_path: Path, request: pytest.FixtureRequest) -> Project:
    name = re.sub("[^a-z]", "", request.function.__name__)[4:24]
    return Project(LocalCluster.of(layout)["m1"], tmp_path, name)


def test_generated_volume_is_mounted_until_it_is_copied(project: Project) -> None:
    project.write()
    project.deploy()
    project.shell("echo precious >/data/rows")
    assert "would start without its data" in project.deploy("docker", status=1)

    project.write(volumes=["data:/data"])
    assert "would start without its data" in project.deploy(options="--dry-run", status=1)
    refusal = project.deploy(status=1)
    assert "Nothing was changed" in refusal
    assert project.shell("cat /data/rows") == "precious"

    project.follow(refusal, "To copy the data")
    project.deploy()
    assert project.shell("echo newer >>/data/rows; cat /data/rows") == "precious\nnewer"
    rollback = project.manager.docker(f"service rollback --detach {project.service}", status=1)
    assert "would start without its data" in rollback


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["keep", "give up"])
def test_outdated_copy_does_not_replace_its_original(project: Project, remedy: str) -> None:
    manager = project.manager
    project = replace(project, name=f"outdated{remedy[:4]}")
    project.write(volumes=["data:/data"])
    project.deploy()
    project.shell("echo copied >/data/rows")
    project.write({"name": f"{project.name}-copy"}, volumes=["data:/data"])
    project.follow(project.deploy("docker", status=1), "To copy the data")
    manager.hivewire(f"service scale {project.service}=1")
    project.shell("echo newer >>/data/rows")
    manager.hivewire(f"service scale {project.service}=0")

    refusal = project.deploy("docker", status=1)
    assert "may be newer than its copy" in refusal
    if remedy == "keep":
        assert "To keep the data, mount a volume with an unused name" in refusal
        project.write({"name": f"{project.name}-unused"}, volumes=["data:/data"])
        project.follow(project.deploy("docker", status=1), "To copy the data")
    else:
        project.follow(refusal, "To give up")
    project.deploy("docker")
    assert project.shell("cat /data/rows") == ("copied\nnewer" if remedy == "keep" else "copied")


@pytest.mark.slow
def test_volume_of_a_removed_stack_is_copied_for_its_new_file(project: Project) -> None:
    project.write()
    project.deploy()
    project.shell("echo precious >/data/rows")
    project.manager.hivewire(f"service scale {project.service}=0")
    project.manager.docker(f"service rm {project.service}")

    project.write(volumes=["data:/data"])
    refusal = project.deploy("docker", status=1).replace("NEW_VOLUME", f"{project.name}_data")
    project.follow(refusal, "To copy the data")
    project.deploy("docker")
    assert project.shell("cat /data/rows") == "precious"


@pytest.mark.slow
def test_docker_deploys_a_file_that_names_the_generated_volume(project: Project) -> None:
    project.write()
    project.deploy()
    project.shell("echo precious >/data/rows")
    (source,) = re.findall(r"To keep the data, mount (\S+)", project.deploy("docker", status=1))

    project.manager.hivewire(f"service scale {project.service}=0")
    project.write({"name": source}, volumes=["data:/data"])
    project.deploy("docker")
    assert project.shell("cat /data/rows") == "precious"


def test_anonymous_volume_is_copied_when_the_file_names_one(project: Project) -> None:
    project.write(deploy={"replicas": 1})
    project.deploy()
    project.shell("echo precious >/data/rows")
    backup = f"service run --volumes read-only {project.service} -- cat /data/rows"
    assert "anonymous volume" in project.manager.hivewire(backup, status=1)

    project.write(deploy={"replicas": 1}, volumes=["data:/data"])
    project.follow(project.deploy(status=1), "To copy the data")
    project.deploy()
    assert project.shell("cat /data/rows") == "precious"


def test_docker_does_not_replace_an_anonymous_volume_that_is_in_use(project: Project) -> None:
    project.write()
    project.deploy("docker")
    project.shell("echo precious >/data/rows")

    project.write(volumes=["data:/data"])
    refusal = project.deploy("docker", status=1)
    assert refusal.index("To keep the data") < refusal.index("To give up the data")
    assert project.shell("cat /data/rows") == "precious"
    project.follow(refusal, "To copy the data")
    project.deploy("docker")
    assert project.shell("cat /data/rows") == "precious"


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["replicated", "global"])
def test_each_replica_keeps_the_rows_of_its_own_anonymous_volume(
    project: Project, layout: Layout, mode: str
) -> None:
    manager = project.manager
    project = replace(project, name=f"each{mode}")
    count = len(layout.nodes)
    deploy = {"mode": mode} if mode == "global" else {"replicas": count}
    hostname = "{{.Node.ID}}" if mode == "global" else "slot{{.Task.Slot}}"

    def in_each_replica(command: str) -> None:
        for task in manager.wait_running(project.service, count):
            manager.hivewire(f"exec {task.id} -- sh -c '{command}'")

    project.write(deploy=deploy, hostname=hostname)
    project.deploy("docker")
    in_each_replica("cat /etc/hostname >/data/rows")

    project.write(deploy=deploy, hostname=hostname, volumes=["data:/data"])
    assert "would start without its data" in project.deploy("docker", status=1)
    manager.hivewire(f"service update --force {project.service}")
    if mode == "replicated":
        own = {"name": f"{project.name}-kept.{{{{.Task.Slot}}}}"}
        project.write(own, deploy=deploy, hostname=hostname, volumes=["data:/data"])
        project.follow(project.deploy("docker", status=1), "To copy the data")
        project.deploy("docker")
    in_each_replica("grep -xf /etc/hostname /data/rows")


@pytest.mark.slow
def test_anonymous_volume_below_a_new_one_is_given_up(project: Project) -> None:
    project.write(image="test/nested-volume")
    project.deploy("docker")
    project.shell("echo cached >/db/data/rows")

    project.write(image="test/nested-volume", volumes=["data:/db"])
    project.follow(project.deploy("docker", status=1), "To give up the data")
    project.deploy("docker")
    assert project.shell("ls /db/data/rows 2>/dev/null || echo gone") == "gone"


@pytest.mark.slow
def test_archive_of_an_anonymous_volume_fills_a_new_host_path(project: Project) -> None:
    project.write(deploy={"replicas": 1})
    project.deploy()
    project.shell("echo precious >/data/rows")

    project.write(deploy={"replicas": 1}, volumes=[f"{project.directory}/data:/data"])
    remedy = project.deploy(status=1).partition("To move the data")[2]
    stop, release = re.findall(r"`hivewire ([^`]*)`", remedy)[:2]
    node, volume = release.split()[-2:]
    copy = f"volume export --from {node} {volume} | tar -x --no-same-owner data"
    project.follow(f"Move, run:\n{script([stop, copy, release])}", "Move")
    project.deploy()
    assert project.shell("cat /data/rows") == "precious"


def test_volume_from_docker_stays_when_our_client_deploys_the_same_file(project: Project) -> None:
    project.write()
    project.deploy("docker")
    project.shell("echo precious >/data/rows")
    project.deploy()
    project.manager.hivewire(f"service update --force {project.service}")
    assert project.shell("cat /data/rows") == "precious"


def test_backup_job_sees_the_rows_below_a_read_only_volume(project: Project) -> None:
    manager = project.manager
    project.write(image="test/nested-volume", volumes=["data:/db"])
    project.deploy()
    project.shell("echo precious >/db/data/rows")
    backup = f"service run --volumes read-only {project.service} -- cat /db/data/rows"
    assert "precious" in manager.hivewire(backup)


def test_job_runs_on_the_node_of_an_unbound_volume(project: Project, layout: Layout) -> None:
    labels = {"hivewire.node-bound": "false"}
    project.write(volumes=["data:/data"], deploy={"labels": labels})
    project.deploy()
    project.shell("echo precious >/data/rows")
    node = project.manager.wait_running(project.service, 1)[0].node
    others = [it.name for it in layout.nodes if it.name != node]
    backup = f"service run --volumes read-only {project.service} -- ls /data"
    with LocalCluster.of(layout).scheduling_only_on(*others):
        project.manager.hivewire(backup, status=1)
    assert "rows" in project.manager.hivewire(backup)
