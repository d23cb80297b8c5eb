"""The guides work as written, in the order of one site's life. They share its cluster."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.e2e.lab import wait_until
from tests.support.conda import MICROMAMBA
from tests.support.prerequisites import CONTAINERS, IMAGES, program, requires
from tests.system.machines.conftest import site  # noqa: F401
from tests.system.machines.hosts import PACKAGES
from tests.system.routine.world import SETUP_PAGE, World, fetch, inside, visitors

pytestmark = [
    pytest.mark.timeout(2400),
    requires(CONTAINERS, IMAGES, MICROMAMBA, *map(program, ("buildah", "haproxy", "psql"))),
]
SHOP = "logo.png bread milk"
RESTIC = "set -a; . ~/restic.env; restic"


def test_site_is_copied_diagnosed_backed_up_and_rebuilt(site, tmp_path):  # noqa: F811
    with ExitStack() as stack:
        world = World(site, stack, tmp_path)
        s1, s2 = world.server("s1"), world.server("s2")
        world.create_cluster(s1, s2)
        open_shop(world, s1)
        run_staging(world, s1)
        find_lock(world, s1)
        backup_key = set_up_backups(world, s1)
        back_up_unchanged_data(world, s1)
        restore_running_stack(world, s1)
        fail_backup(world, s1, s2)
        world.destroy_servers()
        rebuild_from_project(world, world.server("s3"))
        world.destroy_servers()
        rebuild_from_cluster_backup(world, world.server("s4"), backup_key)


def open_shop(world, s1):
    world.operate("hivewire stack deploy")
    wait_until("an empty shop shows its setup page", lambda: fetch(s1.address) == SETUP_PAGE)
    world.sql("CREATE TABLE orders (item) AS VALUES ('bread'), ('milk')")
    world.operate(
        "hivewire exec web -- sh -c"
        " 'echo logo.png >/uploads/logo; head -c 150000000 /dev/urandom >/uploads/video'"
    )
    assert fetch(s1.address) == SHOP
    for service, node in (("db", "s1"), ("web", "s2")):
        assert world.operate(f"hivewire service ps --format '{{{{.Node}}}}' shop_{service}") == node


def run_staging(world, s1):
    world.operate("cp web/index.cgi .; sed -i 's/%s %s/next &/' web/index.cgi")
    with world.reading("staging.md") as reader:
        with visitors(s1, SHOP) as pages:
            reader.run("stack deploy")
        assert set(pages) == {SHOP}
        assert fetch(s1.address, 8081) == f"next {SHOP}"

        world.operate("hivewire job run shop_newsletter")
        assert "refused" in world.operate("hivewire job run staging_newsletter", status=1)
        send = ". ./.env; hivewire exec staging_web -- wget -O - http://$MAIL_SERVER/web"
        assert "refused" in world.operate(send, status=1)
        assert world.requests() == ["/newsletter/shop"]

        world.sql("DELETE FROM orders WHERE item = 'milk'", "staging")
        assert fetch(s1.address, 8081) == "next logo.png bread"
        assert fetch(s1.address) == SHOP
        reader.run("--keep-images")
        assert fetch(s1.address, 8081) == f"next {SHOP}"
        reader.run("stack rm")
    world.operate("mv index.cgi web")
    assert fetch(s1.address) == SHOP


def find_lock(world, s1):
    psql = "hivewire exec shop_db -- psql -U postgres -Atc"
    request = f"curl -sk --resolve shop.example.com:443:{s1.address} https://shop.example.com"
    tasks = world.operate("hivewire stack ps --quiet shop")
    with (
        world.reading("troubleshooting.md", "Requests are slow") as reader,
        ThreadPoolExecutor(1) as executor,
    ):
        lock = f"{psql} 'BEGIN; LOCK orders; SELECT pg_sleep(200)'"
        locking = executor.submit(world.operate, lock, status=2)
        holder = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        pid = wait_until("the table is locked", lambda: world.operate(f'{psql} "{holder}"'))
        assert "shop_db.1" in reader.run("stats")
        reader.run("https.log")

        def is_logged():
            world.operate(f"{request} --max-time 3 || :")
            return " 460 " in read_log()

        read_log = reader.poll("--access")
        wait_until("the request is logged", is_logged)
        reader.run("diagnose")
        assert f"{{{pid}}}" in reader.run("pg_stat_activity")
        world.sql(f"SELECT pg_terminate_backend({pid})")
        locking.result()
    assert fetch(s1.address) == SHOP
    assert world.operate("hivewire stack ps --quiet shop") == tasks


def snapshots(host):
    """Return the file of each snapshot, oldest first."""
    return [it["paths"][0] for it in json.loads(host.run(f"{RESTIC} snapshots --quiet --json"))]


def set_up_backups(world, s1):
    """Return the key of the cluster's backups."""
    world.operate(
        "echo 'services: {idle: {image: shop-web, deploy: {replicas: 0}}}'"
        " | hivewire stack deploy --compose-file - stateless"
    )
    with world.reading("backup.md", "Back up every night", s1) as reader:
        backup_key = reader.run("restic init").split()[-1]
        with visitors(s1, SHOP) as pages:
            reader.run("systemctl enable")
    assert set(pages) == {SHOP}
    assert snapshots(s1) == ["/cluster.backup", "/shop.tar", "/stateless.tar"]
    assert world.requests()[-1] == "/ping/ID/0"
    world.laptop.run("cat >~/restic.env", stdin=s1.run("cat ~/restic.env"))
    return backup_key


def let_timer_elapse(world, manager):
    """Make the timer miss a night, and return the request that the monitor then gets."""
    before = len(world.requests())
    manager.run(
        "systemctl stop hivewire-backup.timer;"
        " touch --date '2 days ago' /var/lib/systemd/timers/stamp-hivewire-backup.timer;"
        " systemctl daemon-reload; systemctl start hivewire-backup.timer"
    )
    (request,) = wait_until("the backup ends", lambda: world.requests()[before:], seconds=300)
    return request


def back_up_unchanged_data(world, s1):
    def repository_bytes():
        return int(world.vault.run("du --summarize --bytes ~backups/hivewire").split()[0])

    first = repository_bytes()
    assert let_timer_elapse(world, s1) == "/ping/ID/0"
    added = repository_bytes() - first
    print(f"The first backup took {first} bytes, and the second {added}")  # noqa: T201
    assert snapshots(s1).count("/shop.tar") == 2
    # A few headers differ, and restic stores a chunk of about 1 MB around each, at any total size.
    assert added < first / 10


def restore_running_stack(world, s1):
    world.sql("DELETE FROM orders WHERE item = 'milk'")
    with visitors(s1, SHOP) as pages, world.reading("backup.md", "Restore a stack") as reader:
        reader.run("stack restore")
    assert set(pages) == {"logo.png bread", SHOP}


def fail_backup(world, s1, s2):
    """Add a device file, which no export can include."""
    s2.run("mknod $(find /var/lib/hivewire -path '*/shop_uploads/*' -name logo).device c 1 3")
    before = snapshots(s1)
    assert let_timer_elapse(world, s1) == "/ping/ID/1"
    assert snapshots(s1) == [*before, "/cluster.backup", "/stateless.tar"]
    wait_until("the unit fails", lambda: "hivewire-backup" in s1.run("systemctl --failed"))


def rebuild_from_project(world, s3):
    world.create_cluster(s3)
    with visitors(s3, SHOP) as pages, world.reading("backup.md", "Rebuild the site") as reader:
        reader.run("stack deploy")
    assert set(pages) == {SHOP}


def rebuild_from_cluster_backup(world, s4, backup_key):
    """Rebuild without the project: the cluster's backup has the secrets, the export the image."""
    s4.run(f"apt-get install -y --no-install-recommends {PACKAGES}/*.deb")
    inside(s4, "/root/restic.env").write_text(world.laptop.run("cat ~/restic.env"))
    inside(s4, "/root/backup.key").write_text(backup_key)
    section = "Restore the cluster's state"
    with visitors(s4, SHOP) as pages, world.reading("backup.md", section, s4) as reader:
        reader.run("swarm restore")
        reader.run("node rm")
        reader.run("stack restore")
        reader.run("--availability active")
    assert set(pages) == {SHOP}
