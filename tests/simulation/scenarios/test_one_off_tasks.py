"""Only a declared one-off task may exit with status 0. Any other service is a server."""

import json
import time

import pytest

from cluster.model.stack.purpose import PURPOSE_LABEL
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster
from tests.support.remedies import Remedy, findings, remedied, wait_for_remedy

GOOD = "command: sleep infinity"
USAGE = "command: sh -c 'echo usage'"
SEED = "command: sh -c 'echo seeded'"
ONE_OFF = "`restart: on-failure`"
SERVER = "`restart: always`"


class Shop:
    """The stack `shop` on a single node."""

    def __init__(self, world: World) -> None:
        self.m1 = SimulatedCluster.form(world, managers=1, workers=0)["m1"]
        self._world = world

    def deploy(self, *, status: int = 0, **services: str) -> str:
        """Deploy one service per keyword, whose value has its keys other than `image`."""
        lines = (f"  {name}: {{image: app, {keys}}}" for name, keys in services.items())
        file = self._world.root / "compose.yaml"
        file.write_text("\n".join(["services:", *lines]))
        return self.m1.hivewire(f"stack deploy -c {file} shop", status=status)

    def states(self, name: str) -> list[str]:
        """Return the states of a service's tasks, oldest first."""
        return [it.state for it in self.m1.tasks(f"shop_{name}")]

    def exit_cleanly(self, name: str) -> None:
        """Let a service's running task exit with status 0 by itself."""
        (task,) = self.m1.wait_running(f"shop_{name}", 1)
        self._world.machines["m1"].runtime.finish(task.id, 0)
        time.sleep(2)

    def forget_purpose(self, name: str) -> None:
        """Give a service the spec that release 0.5 has sent for the same file."""
        self.m1.hivewire(f"service update --detach --label-rm {PURPOSE_LABEL} shop_{name}")

    def spec(self, name: str) -> object:
        return self.m1.get(f"/services/shop_{name}").get("Spec")


@pytest.mark.promise("server-exit")
@simulated
def test_release_that_prints_its_usage_fails_and_is_rolled_back(world: World) -> None:
    shop = Shop(world)
    shop.deploy(api=GOOD)

    error = shop.deploy(api=USAGE, status=1)
    assert all(text in error for text in ("| usage", SERVER, ONE_OFF)), error
    wait_for_remedy(shop.m1, "server-completed")
    assert "completed)" not in shop.m1.hivewire("service ls")

    assert "(1 of 1 services)" in shop.m1.hivewire("stack rollback shop")
    assert "usage" not in json.dumps(shop.spec("api"))
    assert shop.states("api")[-1] == "running"


@pytest.mark.promise("server-exit")
@simulated
def test_release_that_prints_its_usage_does_not_replace_all_replicas(world: World) -> None:
    shop = Shop(world)
    shop.deploy(api=f"{GOOD}, scale: 3")
    shop.deploy(api=f"{USAGE}, scale: 3", status=1)
    time.sleep(60)
    assert shop.states("api").count("running") == 2


@simulated
def test_server_that_does_not_listen_fails_each_deployment(world: World) -> None:
    shop = Shop(world)
    slow = "command: sh -c 'sleep 900; exec serve 80', ports: ['8081:80']"
    error = shop.deploy(api=f"{GOOD}, ports: ['8080:80']", slow=slow, worker=GOOD, status=1)
    assert "shop_slow failed to start" in error
    assert "not listening on 80/tcp" in error
    assert "`start_period`" in error
    assert "shop_api failed" not in error
    assert shop.states("slow") == ["running"]

    shop.deploy(api=f"{GOOD}, ports: ['8080:80']", slow=slow, worker=GOOD, status=1)


@simulated
def test_service_commands_wait_until_a_server_listens(world: World) -> None:
    m1 = Shop(world).m1
    m1.hivewire("service create --name slow -p 8080:80 app sh -c 'sleep 60; exec serve 80'")
    assert m1.get("/services?status=true").items()[0].number("ServiceStatus.RunningTasks") == 1

    slower = "--args \"sh -c 'sleep 600; exec serve 80'\""
    error = m1.hivewire(f"service update {slower} slow", status=1)
    assert "not listening on 80/tcp" in error


@simulated
def test_server_that_has_exited_before_is_rolled_back(world: World) -> None:
    shop = Shop(world)
    shop.deploy(api=GOOD)
    shop.exit_cleanly("api")
    shop.m1.hivewire("service update --force shop_api")
    shop.deploy(api=f"{GOOD}, environment: [RELEASE=bad]")
    shop.m1.hivewire("stack rollback shop")
    assert "RELEASE=bad" not in json.dumps(shop.spec("api"))


@pytest.mark.promise("server-exit")
@simulated
def test_stopped_database_is_not_healthy_whatever_its_restart_condition(world: World) -> None:
    shop = Shop(world)
    web = f"{GOOD}, depends_on: {{db: {{condition: service_healthy}}}}"
    for db in (GOOD, f"{GOOD}, restart: 'no'", f"{GOOD}, restart: on-failure"):
        shop.deploy(db=db, web=web)
        before = shop.spec("web")
        shop.exit_cleanly("db")
        with remedied(shop.m1, "server-completed") as remedy:
            error = shop.deploy(db=db, web=f"{web}, environment: [A=1]", status=1)
            assert "Not changed: shop_web" in error, error
            assert shop.spec("web") == before
            shop.deploy(db=f"{GOOD}, {remedy.command('restart: always')}", web=web)
        assert shop.states("db")[-1] == "running"
        shop.m1.hivewire("service rm shop_db")


@pytest.mark.promise("completed-once")
@simulated
def test_undeclared_seed_fails_each_deployment_but_runs_once(world: World) -> None:
    shop = Shop(world)
    for line in ("restart: on-failure", "restart: 'no'"):
        for _ in range(2):
            assert ONE_OFF in shop.deploy(seed=SEED, status=1)
            time.sleep(30)
        with remedied(shop.m1, "server-completed", ONE_OFF):
            assert "outside a stack, --restart-condition" in shop.m1.findings()
            assert "runs again" not in shop.deploy(seed=f"{SEED}, {line}")
        assert shop.states("seed") == ["complete"]
        assert "0/1 (1/1 completed)" in shop.m1.hivewire("service ls")
        shop.m1.hivewire("service rm shop_seed")


@pytest.mark.remedy("purpose-unknown")
@simulated
def test_seed_of_the_previous_release_stops_a_deployment_until_it_is_declared(world: World) -> None:
    shop = Shop(world)
    shop.deploy(seed=f"{SEED}, restart: on-failure", web=GOOD)
    shop.forget_purpose("seed")
    before = shop.spec("web")
    web = f"{GOOD}, environment: [A=1]"
    with remedied(shop.m1, "purpose-unknown") as remedy:
        for seed in (SEED, f"{SEED}, environment: [A=1]"):
            error = shop.deploy(seed=seed, web=web, status=1)
            assert all(text in error for text in (SERVER, ONE_OFF, "Nothing was changed")), error
        assert shop.spec("web") == before
        shop.deploy(seed=f"{SEED}, {remedy.command('restart: on')}", web=web)
    assert shop.states("seed") == ["complete"]


@simulated
def test_server_of_the_previous_release_is_recorded_without_a_restart(world: World) -> None:
    shop = Shop(world)
    shop.deploy(db=GOOD)
    shop.forget_purpose("db")
    assert not findings(shop.m1)
    shop.deploy(db=GOOD)
    assert shop.states("db") == ["running"]
    shop.exit_cleanly("db")
    wait_for_remedy(shop.m1, "server-completed")


@simulated
def test_failing_seed_is_stopped_by_the_line_in_its_error(world: World) -> None:
    shop = Shop(world)
    seed = "command: sh -c 'exit 1'"
    error = shop.deploy(seed=seed, status=1)
    assert "keeps restarting" in error
    line = Remedy(error).command('restart: "no"')
    assert "keeps restarting" not in shop.deploy(seed=f"{seed}, {line}", status=1)
    tasks = shop.m1.tasks("shop_seed")
    time.sleep(60)
    assert shop.m1.tasks("shop_seed")[-1] == tasks[-1]


@simulated
def test_service_without_a_compose_file_is_declared_by_its_restart_condition(world: World) -> None:
    m1 = Shop(world).m1
    for options, kind in (
        ("--restart-condition none", ""),
        ("--restart-condition on-failure", ""),
        ("--restart-condition none --publish 8080:80", "server-completed"),
        ("--restart-condition on-failure --publish 8080:80", "server-completed"),
        ("--restart-delay 1h", "server-exits"),
        ("--restart-max-attempts 1", "server-exits"),
    ):
        output = m1.hivewire(f"service create --name app {options} app true", status=bool(kind))
        assert (ONE_OFF in output) == bool(kind), output
        assert [check for check, _ in findings(m1)] == ([kind] if kind else []), options
        assert ("completed)" in m1.hivewire("service ls")) == (not kind), options
        m1.hivewire("service rm app")
        time.sleep(5)


@pytest.mark.remedy("server-exits")
@simulated
def test_command_that_is_restarted_after_status_0_gets_either_meaning(world: World) -> None:
    m1 = Shop(world).m1
    for change in ("--args 'sleep infinity'", "--restart-condition on-failure"):
        m1.hivewire("service create --detach --name app app sh -c 'echo usage'")
        with remedied(m1, "server-exits", "--restart-condition") as remedy:
            assert "usage" in remedy.run(m1, "service logs")
            m1.hivewire(f"service update {change} app")
        m1.hivewire("service rm app")


@simulated
def test_server_that_is_not_replaced_after_a_node_loss_fails_the_deployment(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    m1, w1 = cluster.nodes
    file = world.root / "compose.yaml"
    file.write_text("services: {web: {image: app, ports: ['8080:80'], restart: 'no'}}")
    with cluster.scheduling_only_on("w1"):
        m1.hivewire(f"stack deploy -c {file} shop")
    w1.power_off()
    time.sleep(120)
    world.loop.call_later(300, world.fail, "a command waits forever")
    assert SERVER in m1.hivewire(f"stack deploy -c {file} shop", status=1)
    m1.hivewire("node rm --force w1")
    assert SERVER in m1.hivewire(f"stack deploy -c {file} shop", status=1)
    assert SERVER in m1.hivewire("service update shop_web", status=1)
    file.write_text(file.read_text().replace("'no'", "always"))
    m1.hivewire(f"stack deploy -c {file} shop")
    assert m1.responding_task(8080)
