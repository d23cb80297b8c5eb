"""Every cell of the table of node states by routes, against a copy that is written out by hand."""

import re
from dataclasses import replace

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from cluster.api.backend.node_context import LocalState, Membership
from cluster.api.http import node_states
from cluster.api.http.access import admitted
from cluster.api.http.node_states import STATES, UNCLASSIFIED, Rule, rule_of
from cluster.api.http.routes import Route
from cluster.api.server import ROUTE_MODULES
from cluster.model.errors import ClusterError
from cluster.model.ids import NodeId
from tests.fakes.backend import MemoryBackend
from tests.unit.api.caller import Caller

pytestmark = pytest.mark.promise("destructive-requests")
COLUMNS = (
    "CLUSTER CREATE RECOVER JOIN LEAVE UNLOCK PRUNE REMOVE_IMAGE REMOVE_VOLUME "
    "CHANGE_NODE ACCEPT_HOST"
)
TABLE = """
inactive         inactive  - y y y - - y y y y -
joining          pending   - - - - - - - - - - -
pending          pending   - - y y o - - o o y y
locked           locked    - - - - o y - o o - -
leaving          pending   - - - - - - - - - - -
error            error     - - - - y - - o o - -
held             error     - - - y o - - o o - y
damaged          error     - - - - o - - o o - -
worker           active    - - - - y - y y y y -
disconnected     active    - - - y y - - o o y -
manager          active    y - y - o - y y y y -
without-quorum   active    y - y y o - - o y y -
manager-stopped  active    - - y - o - y y y y -
"""
"""Each state, its name in `/info`, and its cells: allowed (y), with the override (o), or never."""
ROWS = {name.replace("-", " "): rest for name, *rest in map(str.split, TABLE.strip().splitlines())}
RULES: list[Rule] = [getattr(node_states, name) for name in COLUMNS.split()]
ROUTES = [(method, path) for it in ROUTE_MODULES for method, path, _ in it.routes.declared]
ACTIVE = Membership(LocalState.ACTIVE, NodeId("n"), error="the cause")
MEMBERSHIPS = {
    str(it.exact_state): it
    for it in (
        *(replace(ACTIVE, state=state) for state in LocalState),
        Membership(),
        replace(ACTIVE, connection_error="timed out"),
        replace(ACTIVE, is_manager=True),
        replace(ACTIVE, is_manager=True, connection_error="timed out"),
        replace(ACTIVE, is_manager_stopped=True),
    )
}
PLAIN, OVERRIDING = (make_mocked_request("GET", it) for it in ("/", "/?force=1&offline=1"))
CHECKED_BY_HANDLER = [
    ("POST", "/swarm/init"),
    ("POST", "/swarm/join"),
    ("POST", "/networks/create"),
]


def cell(state: str, rule: Rule) -> str:
    return "y" if rule is node_states.ALWAYS else ROWS[state][1 + RULES.index(rule)]


async def reaches_handler(
    backend: MemoryBackend, route: tuple[str, str], request: web.Request
) -> bool:
    async def handler(_request: web.Request) -> web.StreamResponse:
        return web.Response()

    try:
        await admitted(backend, Route(*route, handler)).handler(request)
    except ClusterError:
        return False
    return True


def test_every_route_and_state_is_classified() -> None:
    assert [route for route in ROUTES if rule_of(*route) is UNCLASSIFIED] == []
    assert set(ROWS) == set(MEMBERSHIPS) == set(map(str, STATES))
    assert {*RULES, node_states.ALWAYS} == set(node_states.RULES)


@pytest.mark.parametrize(
    "route", [("DELETE", "/volumes"), ("POST", "/volumes/{id}/wipe"), ("GET", "/new")]
)
def test_new_route_is_not_classified_by_accident(route: tuple[str, str]) -> None:
    assert rule_of(*route) is UNCLASSIFIED


def test_routes_that_delete_are_not_always_allowed() -> None:
    deleting = {" ".join(it): it for it in ROUTES if it[0] == "DELETE" or it[1].endswith("/prune")}
    assert {name for name, it in deleting.items() if rule_of(*it) is node_states.ALWAYS} == {
        "DELETE /hivewire/image-uploads/{id}",  # cancels an upload
        "DELETE /hivewire/shutdown",  # cancels a shutdown
        "DELETE /plugins/{name:.+}",  # unsupported
        "POST /build/prune",  # there is no build cache
    }


@pytest.mark.parametrize("state", ROWS)
async def test_each_route_reaches_its_handler_only_as_its_cell_says(
    backend: MemoryBackend, state: str
) -> None:
    backend.set_membership(MEMBERSHIPS[state])
    for route in (it for it in ROUTES if it not in CHECKED_BY_HANDLER):
        expected = cell(state, rule_of(*route))
        assert await reaches_handler(backend, route, PLAIN) is (expected == "y"), route
        assert await reaches_handler(backend, route, OVERRIDING) is (expected != "-"), route


async def test_parameter_without_a_name_overrides_no_rule(backend: MemoryBackend) -> None:
    backend.set_membership(MEMBERSHIPS["worker"])
    request = make_mocked_request("GET", "/?=1")
    assert not await reaches_handler(backend, ("GET", "/secrets"), request)


@pytest.mark.parametrize("state", ROWS)
async def test_server_applies_the_table_and_reports_the_state(
    outside: Caller, backend: MemoryBackend, state: str
) -> None:
    backend.set_membership(MEMBERSHIPS[state])
    swarm = (await outside.get("/info"))["Swarm"]
    assert swarm["LocalNodeState"] == ROWS[state][0]
    assert swarm["ControlAvailable"] is (cell(state, node_states.CLUSTER) == "y")
    requests: list[tuple[Rule, str, object, int]] = [
        (node_states.CLUSTER, "/networks/create", {"Name": "n", "Driver": "overlay"}, 403),
        (node_states.CREATE, "/swarm/init", {}, 503),
        (node_states.RECOVER, "/swarm/init", {"ForceNewCluster": True}, 503),
        (node_states.JOIN, "/swarm/join", {"RemoteAddrs": ["a"], "JoinToken": "t"}, 503),
        (node_states.LEAVE, "/swarm/leave", None, 503),
        (node_states.PRUNE, "/images/prune", None, 503),
    ]
    for rule, path, body, status in requests:
        backend.set_membership(MEMBERSHIPS[state])
        async with outside.client.post(path, json=body) as response:
            text = await response.text()
        assert (response.status == status) is (cell(state, rule) != "y"), (path, text)
        assert not re.search(r"\{[a-z]+\}", text)


async def test_locked_manager_leaves_only_with_force(api: Caller, backend: MemoryBackend) -> None:
    backend.set_membership(MEMBERSHIPS["locked"])
    assert "Swarm is encrypted and locked" in await api.refused("POST", "/swarm/leave", 503)
    assert backend.membership().state is LocalState.LOCKED
    await api.post("/swarm/leave", force="1")


async def test_request_waits_for_a_starting_node(
    api: Caller, backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The state after the wait decides: a starting node may turn out to be a manager."""
    outcomes = [MEMBERSHIPS["worker"], MEMBERSHIPS["manager"]]

    async def wait_until_ready() -> None:
        backend.set_membership(outcomes.pop())

    monkeypatch.setattr(backend, "wait_until_ready", wait_until_ready)
    for status in (503, 200):
        backend.set_membership(MEMBERSHIPS["pending"])
        await api.post("/swarm/leave", expect=status)
