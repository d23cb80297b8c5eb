"""Compose files in the shapes that self-hosted applications publish, from a remote client.

The files are in `tests/data/compose`. Their images are stand-ins that serve HTTP with busybox.
"""

import re
import shutil
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from deploy.demo.registry.images import PATH, base
from deploy.demo.registry.packing import Entry, PackedImage, layer, pack
from tests.e2e.lab import wait_until
from tests.support.clusters.base import HIVEWIRE, run
from tests.system.applications.lab import Lab, running_lab

pytestmark = [pytest.mark.promise("data-stays-mounted"), pytest.mark.smoke]

FILES = Path(__file__).parents[2] / "data/compose"
CHECKS: dict[str, dict[str, str]] = tomllib.loads((FILES / "checks.toml").read_text())
FUNCTIONS = """
reaches() { timeout 10 wget -q -O /dev/null "http://$1"; }
read_only() { (echo > "$1") 2>&1 | grep Read-only; }
"""
POSTGRES = """
for script in /docker-entrypoint-initdb.d/*.sh; do [ ! -e "$script" ] || "$script" || exit; done
exec serve 5432
"""


def stand_in(command: str, files: dict[str, str]) -> PackedImage:
    """Return an image that runs a shell command, and has additional executable files."""
    entries = [Entry(name, text.encode(), mode=0o755) for name, text in files.items()]
    config = {"Env": [PATH], "Cmd": ["sh", "-c", command]}
    return pack([base(), layer(entries)], config, is_docker=False)


@dataclass(frozen=True)
class Laptop:
    """A client that reaches the manager only over TLS."""

    lab: Lab
    certificates: Path

    def run(self, directory: Path, *arguments: str, status: int = 0) -> str:
        environment = (f"PWD={directory}", f"DOCKER_CERT_PATH={self.certificates}")
        client = (HIVEWIRE, "-H", f"tcp://{self.lab['m1'].address}:2376")
        return run("env", "-C", directory, *environment, *client, *arguments, status=status)

    def check(self, service: str, script: str) -> None:
        self.run(FILES, "exec", f"{service}.1", "--", "sh", "-exc", FUNCTIONS + script)

    def remove(self, stack: str) -> None:
        self.run(FILES, "stack", "rm", stack)
        wait_until(
            "its networks are removed", lambda: stack not in self.run(FILES, "network", "ls")
        )


@pytest.fixture(scope="module")
def laptop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Laptop]:
    probe = "#!/bin/sh\nexec wget -q -O /dev/null http://127.0.0.1:{}\n".format
    with running_lab(workers=1, daemon_options=["--api-listen=0.0.0.0:2376"]) as lab:
        lab.registry.images |= {
            "library/postgres:17": stand_in(POSTGRES, {"bin/pg_isready": probe(5432)}),
            "library/redis:7": stand_in("exec serve 6379", {"bin/redis-cli": probe(6379)}),
            "library/nginx:latest": stand_in(
                "exec serve 80", {"etc/nginx/conf.d/default.conf": ""}
            ),
        }
        certificates = tmp_path_factory.mktemp("user") / "ada"
        lab["m1"].hivewire(f"user add ada --role admin --output {certificates}")
        yield Laptop(lab, certificates)


@pytest.mark.parametrize("name", CHECKS)
def test_file_runs_unchanged(laptop: Laptop, name: str) -> None:
    laptop.run(FILES / name, "stack", "deploy")
    for service, script in CHECKS[name].items():
        laptop.check(f"{name}_{service}", script)
    assert "+ create" not in laptop.run(FILES / name, "stack", "deploy", "--dry-run")
    laptop.remove(name)


def test_data_survives_changed_files_other_clients_and_removal(
    laptop: Laptop, tmp_path: Path
) -> None:
    server, other = tmp_path / "server", tmp_path / "other"
    for directory in (server, other):
        directory.mkdir()
        (directory / "app.conf").write_text(directory.name)
        (directory / "compose.yaml").write_text("""
name: kept
services:
  db: {image: mariadb, volumes: ["./old:/old", "./new:/new", "./app.conf:/app.conf:ro"]}
""")
    (server / "old").mkdir()
    (server / "old/rows").write_bytes(b"\0old")
    assert "rows may belong to a database" in laptop.run(server, "stack", "deploy", status=1)

    deploy, node = f"stack deploy -c {server}/compose.yaml", laptop.lab["m1"]
    assert "rows may belong to a database" in node.hivewire(deploy, status=1)  # as if forwarded
    assert "where the service stays" in node.run(f"{HIVEWIRE} {deploy}")
    laptop.check("kept_db", "grep server /app.conf; echo new > /new/rows")
    has_data = "grep old /old/rows; grep new /new/rows"

    shutil.copytree(server / "old", other / "new")
    laptop.run(other, "stack", "deploy")
    laptop.check("kept_db", f"grep other /app.conf; {has_data}")

    laptop.remove("kept")
    assert f"has data in {server}/old on node m1" in laptop.run(other, "stack", "deploy", status=1)
    laptop.run(server, "stack", "deploy")
    laptop.check("kept_db", has_data)


def test_directory_keeps_writes_and_follows_the_project(laptop: Laptop, tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    for name in ("db.json", "page", "old"):
        (data / name).write_text("one")
    (tmp_path / "compose.yaml").write_text("""
name: site
services:
  app: {image: nginx, user: "1000", volumes: ["./data:/d"]}
  web: {image: nginx, volumes: ["./data:/d"], deploy: {replicas: 3}}
""")
    laptop.run(tmp_path, "stack", "deploy")
    laptop.check("site_app", "echo rows > /d/db.json; echo new > /d/upload")

    (data / "page").write_text("two")
    (data / "old").unlink()
    laptop.run(tmp_path, "stack", "deploy")
    laptop.check("site_web", "cd /d; grep rows db.json; grep new upload; grep two page; ! ls old")

    (data / "db.json").write_text("stale")
    refusal = laptop.run(tmp_path, "stack", "deploy", status=1)
    keep = re.findall("service's version, run `hivewire (.*?)`", refusal)[0]
    laptop.run(tmp_path, *keep.split())
    assert (data / "db.json").read_text() == "rows\n"
    laptop.run(tmp_path, "stack", "deploy")
    laptop.check("site_app", "grep rows /d/db.json")
    laptop.remove("site")


@pytest.mark.remedy("shipped-file-conflict")
def test_conflict_fails_a_rollback_and_a_deployment_without_tasks(
    laptop: Laptop, tmp_path: Path
) -> None:
    page = tmp_path / "data/page"
    page.parent.mkdir()
    service = "{image: nginx, volumes: ['./data:/d'], deploy: {replicas: %d}}"

    def deploy(text: str, replicas: int = 1, status: int = 0) -> str:
        page.write_text(text)
        document = f"name: both\nservices: {{app: {service % replicas}}}"
        (tmp_path / "compose.yaml").write_text(document)
        return laptop.run(tmp_path, "stack", "deploy", status=status)

    deploy("one")
    deploy("two")
    laptop.check("both_app", "echo rows > /d/page")
    rollback = laptop.run(tmp_path, "stack", "rollback", "--yes", "both", status=1)
    assert "both_app has changed /d/page" in rollback

    deploy("one", replicas=0)
    failure = deploy("three", status=1)
    laptop.check("both_app", "grep rows /d/page")
    assert "has changed /d/page" in laptop.run(tmp_path, "service", "ls")
    replace = re.findall("replace it, run `hivewire (.*?)` and `hivewire (.*?)`", failure)[0]
    for command in replace:
        laptop.run(tmp_path, *command.replace("FILE", "data/page").split())
    deploy("three")
    laptop.check("both_app", "grep three /d/page")
    laptop.remove("both")


def test_container_sees_its_files_and_variables_as_under_compose(
    laptop: Laptop, tmp_path: Path
) -> None:
    (tmp_path / "empty").touch()
    (tmp_path / "key").write_text("private")
    (tmp_path / "key").chmod(0o400)
    shutil.chown(tmp_path / "key", 1000, 1001)
    (tmp_path / "compose.yaml").write_text("""
name: seen
services:
  web:
    image: nginx
    environment: {TEXT: "{{range .}}{{.Message}}{{end}} {{.Task.Slot}}"}
    volumes: ["./key:/key:ro", "./missing:/etc/nginx/conf.d"]
    secrets: [key, empty]
secrets: {key: {file: key}, empty: {file: empty}}
""")
    laptop.run(tmp_path, "stack", "deploy")
    for script in (
        'test "$(stat -c %u:%g:%a /key /run/secrets/key | uniq)" = 1000:1001:400',
        "test -f /run/secrets/empty -a ! -s /run/secrets/empty",
        'test -z "$(ls -A /etc/nginx/conf.d)"',
        'test "$TEXT" = "{{range .}}{{.Message}}{{end}} 1"',
    ):
        laptop.check("seen_web", script)
    laptop.remove("seen")
