"""`stack export` on real daemons, while SQLite on one node refers to files on another."""

import json
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest
from click.testing import CliRunner

from cluster.cli.root import main
from cluster.formats.volumes.stack_archive import ExportFailedError, StackDecoder
from cluster.volumes.catalog import data_directory
from deploy.demo.registry.packing import archive as archive_of
from tests.e2e.lab import wait_until
from tests.e2e.node_control import hivewire
from tests.support.image_archives import docker_entries, text_layer
from tests.support.prerequisites import CLUSTER_CONTAINERS, requires

pytestmark = [
    pytest.mark.promise("volume-export"),
    requires(CLUSTER_CONTAINERS),
    pytest.mark.shared_cluster,
]

FILES = """
import pathlib, socket
server = socket.create_server(("", 9000))
while True:
    with server.accept()[0].makefile("rw") as client:
        for line in client:
            pathlib.Path("/mnt", line.strip()).write_text(line)
            print(file=client, flush=True)
"""
DATABASE = """
import itertools, socket, sqlite3, time
db = sqlite3.connect("/mnt/db", isolation_level=None)
db.executescript("pragma journal_mode=wal; create table if not exists rows(n integer primary key)")
files = socket.create_connection(("files", 9000)).makefile("rw")
for n in itertools.count(db.execute("select count(*) from rows").fetchone()[0]):
    print(n, file=files, flush=True)
    assert files.readline()
    db.execute("insert into rows values (?)", [n])
    print(n, flush=True)
    time.sleep(0.02)
"""
STACK = """
services:
  files:
    image: host
    command: [/usr/bin/python3, -c, {files}]
    environment: [PASSWORD=hunter2]
    volumes: ["files:/mnt"]
    deploy: {{placement: {{constraints: [node.hostname==m1]}}}}
  db:
    image: host
    command: [/usr/bin/python3, -c, {database}]
    depends_on: [files]
    volumes: ["db:/mnt"]
    healthcheck: {{test: [CMD, "true"], interval: 1s, timeout: 20s, retries: 1}}
    deploy: {{placement: {{constraints: [node.hostname==w1]}}, restart_policy: {{delay: 1s}}}}
volumes:
  files:
  db:
    labels: [token=hunter2]
"""


def run(layout, command, stdin=b"", code=0):
    host = f"unix://{layout.socket(layout.node('m1'))}"
    result = CliRunner().invoke(main, ["-H", host, *command.split()], stdin)
    assert result.exit_code == code, result.stderr
    return result


def acknowledged(layout):
    lines = hivewire(layout, "m1", "service logs --raw --tail 1 shop_db").split()
    return int(lines[-1]) + 1 if lines and lines[-1].isdigit() else 0


@pytest.fixture(scope="module")
def shop(layout, tmp_path_factory):
    file = tmp_path_factory.mktemp("shop") / "compose.yaml"
    file.write_text(STACK.format(files=json.dumps(FILES), database=json.dumps(DATABASE)))
    hivewire(layout, "m1", f"stack deploy -c {file} shop")
    wait_until("rows are written", lambda: acknowledged(layout) > 20)
    return layout


def test_export_shows_one_moment_of_both_nodes(shop):
    tasks = hivewire(shop, "m1", "stack ps -q shop")
    rows_before = acknowledged(shop)
    result = run(shop, "stack export shop")
    assert "Paused 2 tasks" in result.stderr
    archive = result.stdout_bytes
    assert b"hunter2" not in archive
    decoder = StackDecoder()
    decoder.feed_untrusted(archive)
    volumes = decoder.finish().volumes
    assert [(it.name, it.node) for it in volumes] == [("shop_db", "w1"), ("shop_files", "m1")]

    copies = []
    for number, name in enumerate(("db", "files")):
        stream = subprocess.check_output(["tar", "-xO", f"volumes/{number}"], input=archive)
        run(shop, f"volume restore --force --node m1 copy-{name}", stream)
        copies.append(data_directory(shop.data_root(shop.node("m1")), f"copy-{name}"))
    with closing(sqlite3.connect(copies[0] / "db")) as db:
        assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
        rows = [it for (it,) in db.execute("select n from rows order by n")]
    assert rows == list(range(len(rows)))
    assert len(rows) >= rows_before
    assert all((copies[1] / str(it)).read_text() == f"{it}\n" for it in rows)
    assert len(list(copies[1].iterdir())) - len(rows) in (0, 1)

    wait_until("the writer continues", lambda: acknowledged(shop) > len(rows))
    assert hivewire(shop, "m1", "stack ps -q shop") == tasks
    listing = hivewire(shop, "m1", "volume ls --filter name=shop_ --format {{.Exported}}")
    assert [it.endswith(" ago") for it in listing.splitlines()] == [True, True]


def test_export_fails_with_the_cause_and_thaws_if_the_pause_reaches_its_limit(shop):
    result = run(shop, "stack export --max-pause 1ms shop", code=1)
    assert "0.001 s" in result.stderr
    with pytest.raises(ExportFailedError, match=r"0\.001 s"):
        StackDecoder().feed_untrusted(result.stdout_bytes)
    rows = acknowledged(shop)
    wait_until("the writer continues", lambda: acknowledged(shop) > rows)


def test_volume_export_pauses_its_writer(shop):
    assert "Paused 1 task for" in run(shop, "volume export shop_db").stderr


def test_concurrent_exports_both_succeed(shop):
    host = f"unix://{shop.socket(shop.node('m1'))}"
    command = [sys.executable, "-m", "cluster.cli.main", "-H", host, "stack", "export", "shop"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as other:
        while other.poll() is None:
            run(shop, "stack export shop")
    assert other.returncode == 0


def test_export_includes_a_loaded_image_with_its_digest(layout):
    image = archive_of(docker_entries(([], [text_layer("loaded")])))
    run(layout, "image load --tag loaded", image)
    label = "--label com.docker.stack.namespace=app"
    run(layout, f"service create -d --replicas 0 --name app_web {label} loaded true")
    archive = run(layout, "stack export app").stdout_bytes
    decoder = StackDecoder()
    decoder.feed_untrusted(archive)
    (reference,) = decoder.finish().images
    saved = subprocess.check_output(["tar", "-xO", "images/0"], input=archive)
    index = subprocess.check_output(["tar", "-xO", "index.json"], input=saved)
    assert reference.endswith("@" + json.loads(index)["manifests"][0]["digest"])
