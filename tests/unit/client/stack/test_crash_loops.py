"""A service that crashes until its database is up is not reported as failed too early."""

import time
from collections.abc import Callable, Mapping

import pytest

from cluster.client.connection.api import Client
from cluster.client.errors import CliError
from cluster.client.stack.progress import wait_until_up
from cluster.client.terminal.progress import wait_until_converged
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.problems import task_remedy
from cluster.model.stack.compose_defaults import COMPOSE, DEFAULTS_LABEL
from cluster.model.task import Reason
from tests.unit.client.stack.slow_database import RESTART_DELAY_S, Cluster


def for_service(daemon: Client) -> None:
    wait_until_converged(daemon, "web", quiet=True)


def for_stack(daemon: Client) -> None:
    wait_until_up(daemon, "shop", frozenset(), quiet=True)


@pytest.mark.parametrize(
    ("wait", "web_at", "db_at", "failure", "gives_up_at"),
    [
        (for_service, 40, 0, "failed", None),
        (for_service, 999, 0, "failed", 65),
        (for_service, 999, 0, "rejected", 15),
        (for_service, 999, 0, "complete", 15),
        (for_stack, 999, 0, "complete", 15),
        (for_stack, 140, 100, "failed", None),
        (for_stack, 999, 100, "failed", 159),
        (for_stack, 999, 100, "rejected", 15),
    ],
)
def test_crashes_are_tolerated_for_a_limited_time(
    *,
    wait: Callable[[Client], None],
    web_at: float,
    db_at: float,
    failure: str,
    gives_up_at: float | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster(web_at, db_at, failure)
    monkeypatch.setattr(time, "monotonic", lambda: cluster.now)
    monkeypatch.setattr(time, "sleep", cluster.sleep)
    if gives_up_at is None:
        wait(cluster)
        return
    with pytest.raises(CliError, match="fail"):
        wait(cluster)
    assert cluster.now == gives_up_at


def test_crash_loop_prints_each_state_once(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    class Flapping(Cluster):
        def sleep(self, _duration_s: float) -> None:
            super().sleep(_duration_s)
            self._web_at = 0 if self.now % 2 or self.now > 20 else 999

    cluster = Flapping(999, 0, "failed")
    monkeypatch.setattr(time, "monotonic", lambda: cluster.now)
    monkeypatch.setattr(time, "sleep", cluster.sleep)
    wait_until_up(cluster, "shop", frozenset(), quiet=False)
    lines = [it.split()[1:] for it in capsys.readouterr().out.splitlines() if "web" in it]
    assert lines == [["0/1", "new"], ["1/1", "running"]]


def test_wait_ends_with_the_first_task_that_used_up_the_default_start_period(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def get(path: str, _query: object = None) -> JsonObject:
        assert cluster.now <= 315
        mode = {"Replicated": {"Replicas": 1}}
        spec = {"Name": "web", "Mode": mode, "Labels": {DEFAULTS_LABEL: COMPOSE}}
        state = "starting" if cluster.now < 315 else "failed"
        task = {
            "ID": "t",
            "Status": {"State": state, "Err": "unhealthy container", "Reason": "unhealthy"},
        }
        return JsonObject({"/services": [{"Spec": spec}], "/tasks": [task]}.get(path))

    cluster = Cluster(0, 0, "")
    monkeypatch.setattr(cluster, "get", get)
    monkeypatch.setattr(time, "monotonic", lambda: cluster.now)
    monkeypatch.setattr(time, "sleep", cluster.sleep)
    with pytest.raises(CliError, match="start_period"):
        for_stack(cluster)


def repeating(
    monkeypatch: pytest.MonkeyPatch, status: Mapping[str, str], policy: Mapping[str, object]
) -> Cluster:
    """Return a cluster without task history, in which each new task of `web` gets a status."""

    def get(path: str, _query: object = None) -> JsonObject:
        if cluster.now >= 300:
            raise TimeoutError
        mode = {"Replicated": {"Replicas": 1}}
        web = {"Spec": {"Name": "web", "Mode": mode, "TaskTemplate": {"RestartPolicy": policy}}}
        task = {"ID": str(cluster.now // RESTART_DELAY_S), "Status": status}
        return JsonObject({"/services": [web], "/services/web": web, "/tasks": [task]}.get(path))

    cluster = Cluster(0, 0, "")
    monkeypatch.setattr(cluster, "get", get)
    monkeypatch.setattr(time, "monotonic", lambda: cluster.now)
    monkeypatch.setattr(time, "sleep", cluster.sleep)
    return cluster


@pytest.mark.parametrize("wait", [for_service, for_stack])
def test_remedy_depends_on_the_reason_and_not_on_the_words_of_the_error(
    monkeypatch: pytest.MonkeyPatch, wait: Callable[[Client], None]
) -> None:
    error = "unhealthy container: bind source path /srv/registry violates unique constraint"
    for reason in (*Reason, "from-a-later-release"):
        status = {"State": "failed", "Err": error, "Reason": reason}
        with pytest.raises(CliError) as caught:
            wait(repeating(monkeypatch, status, {"Condition": "none"}))
        _, task, remedy = caught.value.message.splitlines()
        assert task.endswith(error)
        assert remedy.strip() == task_remedy(reason, "web")


def test_wait_ends_if_the_restart_limit_exceeds_the_task_history(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with pytest.raises(CliError, match="fails repeatedly"):
        for_service(repeating(monkeypatch, {"State": "failed"}, {"MaxAttempts": 20}))


def test_only_a_stack_stops_waiting_for_a_node(monkeypatch: pytest.MonkeyPatch) -> None:
    status = {"State": "pending", "Err": "no suitable node", "Reason": Reason.RESOURCES}
    cluster = repeating(monkeypatch, status, {})
    with pytest.raises(CliError, match="Lower the reservations"):
        for_stack(cluster)
    assert cluster.now == 20
    with pytest.raises(TimeoutError):
        for_service(cluster)


@pytest.mark.promise("missing-disk")
@pytest.mark.parametrize("wait", [for_service, for_stack])
@pytest.mark.parametrize("state", ["preparing", "starting"])
def test_wait_ends_with_the_error_of_a_replica_that_lacks_its_disk(
    monkeypatch: pytest.MonkeyPatch, wait: Callable[[Client], None], state: str
) -> None:
    status = {"State": state, "Err": "nothing is mounted at /srv", "Reason": Reason.STORAGE}
    cluster = repeating(monkeypatch, status, {})
    with pytest.raises(CliError, match="nothing is mounted at /srv") as caught:
        wait(cluster)
    assert "starts by itself" in caught.value.message
    assert "will not be restarted" not in caught.value.message
    assert cluster.now == 20
