"""Nodes receive the services of their own networks, and afterwards only the changes."""

import asyncio
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.dispatch import assignment_diff, assignments, snapshot_view
from cluster.dispatch.inbox import AssignmentInbox
from cluster.dispatch.messages import AssignmentDiff, decode_from_manager_untrusted, encode
from cluster.dispatch.sessions.feed import SharedView
from cluster.endpoint_records.issue import Issuer
from cluster.model.assignment import Assignment, DirectoryEntry
from cluster.model.ids import NetworkId, NodeId, ServiceId
from cluster.model.service import (
    Endpoint,
    NetworkAttachmentSpec,
    Service,
    ServiceSpec,
    TaskSpec,
    VirtualAddress,
)
from cluster.model.templates import slot_hostnames
from cluster.store.replica import Replica
from tests.unit.dispatch.snapshots import N1, N2, snapshot_of, task
from tests.unit.virtual_time import virtual

pytestmark = pytest.mark.promise("network-isolation")

W1, W2 = NetworkId("w1"), NetworkId("w2")
EMPTY = snapshot_view.view_of(snapshot_of([task(1), task(2, N2)]))
"""N1 has a task on W1, and N2 one on W2."""


def service(name: str, network: NetworkId = W1, hostname: str = "", replicas: int = 0) -> Service:
    template = TaskSpec(
        "host", networks=(NetworkAttachmentSpec(network, ("alias",)),), hostname=hostname
    )
    endpoint = Endpoint(virtual_addresses=(VirtualAddress(network, "10.0.0.99"),))
    return Service(
        ServiceId(name), ServiceSpec(name, template, replicas=replicas), endpoint=endpoint
    )


def with_services(
    before: snapshot_view.SnapshotView, *services: Service
) -> snapshot_view.SnapshotView:
    return snapshot_view.view_of(
        replace(before.snapshot, services={it.id: it for it in services}), before
    )


def assigned(view: snapshot_view.SnapshotView) -> Assignment:
    return assignments.assignment_of(view, N1, Issuer())


def test_node_learns_only_of_services_on_its_own_networks() -> None:
    view = with_services(EMPTY, service("db"), service("secret", W2))
    entry = DirectoryEntry("db", "10.0.0.99", ("alias",))
    assert assigned(view).directory == {W1: {ServiceId("db"): entry}}


def test_new_service_sends_one_entry_to_the_nodes_of_its_network() -> None:
    before = with_services(EMPTY, service("db"))
    view = with_services(before, service("db"), service("cache"))
    assert list(assignments.affected_nodes(view, before)) == [N1]
    assert not snapshot_view.is_same(
        assignments.sources_of(view, N1), assignments.sources_of(before, N1)
    )
    change = assignment_diff.difference(assigned(before), assigned(view))
    assert change
    assert list(change.changed.directory[W1]) == ["cache"]


@virtual
async def test_new_service_waits_briefly_for_its_vip(monkeypatch: pytest.MonkeyPatch) -> None:
    replica, woken, snapshot = Replica(), list[NodeId](), EMPTY.snapshot
    monkeypatch.setattr(replica, "snapshot", lambda: snapshot)
    shared, db = SharedView(replica, woken.append), service("db")

    snapshot = with_services(EMPTY, replace(db, endpoint=None)).snapshot
    shared.refresh()
    assert not woken
    await asyncio.sleep(1)
    assert woken == [N1], "its names are reserved even if the allocation fails"

    snapshot = with_services(EMPTY, db).snapshot
    shared.refresh()
    assert woken == [N1, N1]


def test_scaling_leaves_the_directory_unchanged() -> None:
    before = with_services(EMPTY, service("db"))
    assert with_services(before, service("db", replicas=3)).directory is before.directory


def test_large_directory_is_sent_in_pages() -> None:
    whole = assigned(with_services(EMPTY, *(service(f"db{n}") for n in range(250))))
    inbox = AssignmentInbox()
    inbox.begin_session()
    for message in assignment_diff.full_pages(1, whole):
        assert len(message.page.directory[W1]) <= assignment_diff.PAGE_OBJECTS
        inbox.receive(message)
    assert inbox.assignment == whole


SERVICES = st.builds(
    service, st.sampled_from("abc"), st.sampled_from([W1, W2]), st.sampled_from("xy")
)


@given(st.lists(st.lists(SERVICES, max_size=3), max_size=5))
def test_differences_lead_to_the_same_directory_as_a_new_session(
    history: list[list[Service]],
) -> None:
    view, received = EMPTY, assigned(EMPTY)
    for services in history:
        before, view = view, with_services(view, *services)
        change = assignment_diff.difference(assigned(before), assigned(view))
        for page in assignment_diff.diff_pages(1, 2, change) if change else ():
            message = decode_from_manager_untrusted(encode(page))
            assert isinstance(message, AssignmentDiff)
            received = assignment_diff.patch(
                received, assignment_diff.AssignmentChanges(message.changed, message.removed)
            )
        assert received == assigned(snapshot_view.view_of(view.snapshot))


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        ("{{.Service.Name}}-{{.Task.Slot}}", ("db-1", "db-2")),
        ("primary", ("primary",)),
        ("{{.Node.Hostname}}", ()),
        ("{{", ()),
    ],
)
def test_hostnames_are_reserved_if_known_in_advance(
    template: str, expected: tuple[str, ...]
) -> None:
    assert slot_hostnames(service("db", hostname=template, replicas=2)) == expected
