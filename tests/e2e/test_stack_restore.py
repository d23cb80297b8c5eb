"""`stack restore` serves its four cases, on real daemons."""

import pytest

from cluster.local.control import ControlRequest, send_request
from tests.e2e.lab import api_of, states, wait_until
from tests.e2e.stack_site import Site
from tests.support.prerequisites import CLUSTER_CONTAINERS, requires

pytestmark = [requires(CLUSTER_CONTAINERS), pytest.mark.slow]

# Each start records the value that it finds, so that an empty or outdated volume would show.
COMPOSE = """
x-app: &app
  image: alpine
  init: true
  command: [sh, -c, "echo $$(cat /data/value) >>/data/starts; exec sleep 600"]
services:
  db:
    <<: *app
    volumes: [data:/data]
    deploy: {placement: {constraints: [node.labels.db==yes]}}
  web:
    <<: *app
    depends_on: [db]
    volumes: [files:/data]
    deploy: {placement: {constraints: [node.role==manager]}}
  idle:
    <<: *app
    deploy: {replicas: 0}
volumes: {data: {}, files: {}}
"""


class Shop(Site):
    def start(self, stack):
        """Deploy a stack without watching its tasks, for which the tests wait anyway."""
        self.run(f"stack deploy --detach -c {self.file} {stack}")

    def write(self, value):
        for node, volume in (("w1", "shop_data"), ("m1", "shop_files")):
            wait_until("the task has started", (self.data(node, volume) / "starts").exists)
            (self.data(node, volume) / "value").write_text(value)
            (self.data(node, volume) / "starts").write_text("")

    def assert_started_with_export(self, stack, db_node):
        for node, volume in ((db_node, f"{stack}_data"), ("m1", f"{stack}_files")):
            starts = self.data(node, volume) / "starts"
            assert wait_until("the task has started", starts.read_text) == "exported\n"

    def wait_for_cleanup(self):
        roots = [self.data(it, "x").parents[1] for it in ("m1", "w1")]
        wait_until("no files are staged", lambda: not any(any(it.glob(".rest*")) for it in roots))


@pytest.fixture(scope="module")
def site(layout, tmp_path_factory):
    made = Shop(layout, tmp_path_factory.mktemp("site"), COMPOSE)
    made.run("node update --label-add db=yes w1")
    made.start("shop")
    made.write("exported")
    made.archive = made.pipe("stack export shop")
    made.write("later")
    return made


def test_damaged_or_unconfirmed_restore_changes_nothing(site):
    def state():
        return site.run("stack ps -q shop"), site.run(
            "volume ls --format {{.Name}},{{.Node}},{{.Status}}"
        )

    before, archive = state(), site.archive
    for damaged in (archive[:-1500], archive.replace(b"exported\0", b"exporteD\0"), b"x" * 2000):
        assert b"Nothing was changed" in site.pipe("stack restore -f shop", damaged, code=1)
    assert b"no terminal" in site.pipe("stack restore shop", archive, code=1)
    site.wait_for_cleanup()
    assert state() == before
    assert (site.data("w1", "shop_data") / "value").read_text() == "later"


def test_running_stack_returns_to_the_export_and_keeps_its_data(site):
    output = site.pipe("stack restore -f shop", site.archive).decode()
    site.assert_started_with_export("shop", "w1")
    assert "shop_idle, shop_web; shop_db" in output
    (kept,) = site.data("w1", "shop_data").parents[1].glob("shop_data-before-*")
    assert kept.name in output
    assert (kept / "_data/value").read_text() == "later"
    assert not site.run("service ps -q shop_idle").strip()
    site.wait_for_cleanup()


def test_other_name_is_restored_before_its_first_deployment(site):
    tasks = site.run("stack ps -q shop")
    site.pipe("stack restore -f staging", site.archive)
    site.start("staging")
    site.assert_started_with_export("staging", "w1")
    site.run("stack rm --volumes --force staging")
    assert not site.data("w1", "staging_data").exists()
    assert site.run("stack ps -q shop") == tasks


def test_replica_of_a_lost_node_continues_on_another(site):
    send_request(site.layout.control_socket, ControlRequest(command="kill", node="w1", tasks=True))
    wait_until("w1 is down", lambda: states(api_of(site.layout, "m1"))["w1"] == "down")
    site.run("node update --label-add db=yes m1")
    assert b"node rm --force" in site.pipe("stack restore -f shop", site.archive, code=1)
    site.run("node rm --force w1")
    assert "service scale shop_web=0" in site.run("volume release -f shop_data", code=1)
    site.pipe("stack restore -f shop", site.archive)
    site.assert_started_with_export("shop", "m1")


def test_cluster_without_the_stack_deploys_it_with_the_data(site):
    site.run("stack rm --volumes --force shop", code=None)
    assert not site.data("m1", "shop_data").exists()
    assert b"Deploy it now" in site.pipe("stack restore -f shop", site.archive)
    site.start("shop")
    site.assert_started_with_export("shop", "m1")
