"""A running task keeps the directory that it has mounted, wherever the link to it leads later."""

import pytest

from tests.e2e.lab import wait_until
from tests.e2e.node_control import stopped
from tests.e2e.stack_site import Site
from tests.support.prerequisites import CLUSTER_CONTAINERS, requires

pytestmark = [requires(CLUSTER_CONTAINERS), pytest.mark.slow]

ON_WORKER = "--constraint node.hostname==w1"
COMPOSE = """
services:
  db:
    image: alpine
    init: true
    command: [sh, -c, "echo written >/data/row; exec sleep 600"]
    volumes: ["{source}:/data"]
    deploy: {{placement: {{constraints: [node.hostname==w1]}}}}
volumes: {{data: {{}}}}
"""


def point(link, target):
    target.mkdir(exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(target)


def restart_worker(site):
    with stopped(site.layout, "w1"):
        pass
    wait_until("w1 is back", lambda: "Paused" in site.run("volume export shop_data", code=None))


@pytest.fixture(scope="module")
def shop(layout, tmp_path_factory):
    site = Site(layout, tmp_path_factory.mktemp("shop"), COMPOSE.format(source="data"))
    site.deploy("shop")
    return site


def test_export_pauses_and_restore_names_only_the_task_with_the_earlier_target(shop, tmp_path):
    def create(name):
        mount = f"--mount type=bind,src={link},dst=/data --label hivewire.node-bound=false"
        shop.run(f"service create --name {name} {ON_WORKER} {mount} --init alpine sleep 600")

    def assert_found():
        assert "Paused 2 tasks" in shop.run("volume export shop_data")
        refusal = shop.pipe("stack restore -f shop", archive, code=1).decode()
        assert f"early uses shop_data through {link}" in refusal

    archive, link = shop.pipe("stack export shop"), tmp_path / "current"
    point(link, shop.data("w1", "shop_data"))
    create("early")
    point(link, tmp_path / "other")
    create("late")
    assert_found()
    restart_worker(shop)
    assert_found()

    shop.run("service rm early")
    wait_until("it has ended", lambda: "Paused 1 task " in shop.run("volume export shop_data"))
    wait_until("it is forgotten", lambda: "early" not in shop.run("node ps w1"))
    shop.pipe("stack restore -f shop", archive)


def test_export_is_refused_while_the_replica_writes_to_the_earlier_target(shop, tmp_path):
    link = tmp_path / "current"
    point(link, tmp_path / "v1")
    site = Site(shop.layout, tmp_path, COMPOSE.format(source=link))
    site.deploy("blog")
    wait_until("the row is written", (tmp_path / "v1/row").exists)
    point(link, tmp_path / "v2")
    assert f"earlier target {tmp_path}/v1" in site.run("stack export blog", code=1)

    point(link, tmp_path / "v1")
    assert b"written\n" in site.pipe("stack export blog")
