"""The labels `hivewire.allow` and `hivewire.anti-spoofing`, and the meaning of a caller's name."""

import contextlib
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from cluster.api.admission.service_warnings import access_warnings
from cluster.dispatch.snapshot_view import view_of
from cluster.model.access import access_policy, may_call, service_names
from cluster.model.errors import InvalidArgumentError
from cluster.model.https.settings import Https
from cluster.model.ids import NetworkId, NodeId, ServiceId, TaskId
from cluster.model.label_names import JOB_OF_LABEL, STACK_LABEL
from cluster.model.labels import ALLOW_LABEL, ANTI_SPOOFING_LABEL, read_settings
from cluster.model.network import Network, NetworkSpec
from cluster.model.node import Severity
from cluster.model.service import (
    NetworkAttachmentSpec,
    PortSpec,
    PublishMode,
    Service,
    ServiceSpec,
    TaskSpec,
    check_label_requirements,
)
from cluster.model.standalone import GuestKind, GuestSpec
from cluster.model.task import Task
from cluster.node.doctor.service_checks import diagnose_policies
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import tasks_of
from dataplane.access import Access
from tests.fakes.specs import with_labels

TASK = TaskSpec("image", networks=(NetworkAttachmentSpec(NetworkId("net")),))


def service(name: str, labels: dict[str, str] | None = None) -> Service:
    return Service(ServiceId(name), with_labels(ServiceSpec(name, TASK), labels or {}))


def snapshot_of(*services: Service) -> Snapshot:
    return Snapshot(services={it.id: it for it in services})


NODE = NodeId("n" * 25)
DB = service("shop_db", {ALLOW_LABEL: f"API, other_web, other_api@{NODE}", STACK_LABEL: "shop"})


@given(st.text() | st.text("aZ9_-.,@ \n"))
def test_any_value_is_parsed_or_rejected(text: str) -> None:
    with contextlib.suppress(InvalidArgumentError):
        names = read_settings({ALLOW_LABEL: text}).allowed_names
        assert names is not None
        assert read_settings({ALLOW_LABEL: ",".join(names)}).allowed_names == names


@pytest.mark.parametrize(
    "labels",
    [
        *({ALLOW_LABEL: it} for it in ("a,,b", "a b", "*", "10.0.0.0/8", ",".join("a" * 101))),
        *({ALLOW_LABEL: it} for it in ("vm@node2", "vm@", f"@{NODE}")),
        {ANTI_SPOOFING_LABEL: "no"},
    ],
)
def test_malformed_label_is_rejected_by_name(labels: dict[str, str]) -> None:
    with pytest.raises(InvalidArgumentError, match=next(iter(labels))):
        read_settings(labels)


@pytest.mark.parametrize("label", [ALLOW_LABEL, ANTI_SPOOFING_LABEL])
def test_label_needs_an_overlay_network(label: str) -> None:
    spec = with_labels(ServiceSpec("db", TaskSpec("image")), {label: "true"})
    with pytest.raises(InvalidArgumentError, match="only to overlay networks"):
        check_label_requirements(spec, has_overlay=False)


@pytest.mark.parametrize(
    ("existing", "admitted"),
    [
        (set[str](), {"shop_api", "api"}),
        ({"api"}, {"shop_api", "api"}),
        ({"api", "shop_api"}, {"shop_api"}),
    ],
)
def test_name_means_the_stacks_service_then_any_service_and_never_a_guest(
    existing: set[str], admitted: set[str]
) -> None:
    policy = access_policy(DB.spec, {name: name for name in existing})
    assert policy is not None
    kinds = {"": (False, False), "guest ": (True, True), "container ": (True, False)}
    assert {*admitted, "guest other_api"} == {
        kind + name
        for name in ("api", "shop_api", "other_api")
        for kind, (is_standalone, is_guest) in kinds.items()
        if policy.admits(name, NODE, is_standalone=is_standalone, is_guest=is_guest)
    }


@pytest.mark.promise("access-policy")
def test_derived_job_is_admitted_while_it_names_a_caller() -> None:
    view = None
    for parent, is_admitted in (("shop_web", False), ("shop_api", True), ("shop_web", False)):
        view = view_of(snapshot_of(DB, service("job", {JOB_OF_LABEL: parent})), view)
        policy = view.services[DB.id].policy
        assert policy is not None
        assert policy.admits("job", NODE, is_standalone=False, is_guest=False) is is_admitted


def test_empty_list_admits_only_the_services_own_replicas() -> None:
    closed, web = service("db", {ALLOW_LABEL: ""}), service("web")
    replica = Task(TaskId("t"), closed.id, "db", TASK)
    container = replace(replica, service=ServiceId("t"))
    callers = (replica, container, replace(replica, service=web.id, service_name="web"))
    assert [may_call(it, closed, (closed, web)) for it in callers] == [True, False, False]
    assert all(may_call(it, web, (closed, web)) for it in callers)


def test_nodes_receive_a_new_policy_when_a_named_service_appears_or_disappears() -> None:
    view = None
    for services in ((DB,), (DB, service("shop_api")), (DB,)):
        view = view_of(snapshot_of(*services), view)
        assert view.services[DB.id].policy == access_policy(DB.spec, service_names(services))
        assert view.directory[NetworkId("net")][DB.id].is_restricted


def test_guest_that_is_listed_without_its_node_causes_a_warning() -> None:
    guest = Task(
        TaskId("g"), ServiceId("g"), "API", TASK, node=NODE, guest=GuestSpec(GuestKind.HOST)
    )
    (warning,) = access_warnings(DB.spec, Snapshot(tasks=tasks_of([guest])))
    assert f"list it as api@{NODE}" in warning
    for labels in ({ALLOW_LABEL: "web"}, {ANTI_SPOOFING_LABEL: "false"}):
        assert not access_warnings(service("db", labels).spec, Snapshot(tasks=tasks_of([guest])))


def test_ways_around_a_policy_cause_warnings() -> None:
    router = service("vpn", {ANTI_SPOOFING_LABEL: "false"})
    assert not access_warnings(DB.spec, snapshot_of(service("web")))
    (warning,) = access_warnings(DB.spec, snapshot_of(router))
    assert access_warnings(router.spec, snapshot_of(DB)) == [warning]
    (warning,) = access_warnings(replace(DB.spec, ports=(PortSpec("tcp", 80),)), Snapshot())
    assert "published ports" in warning
    assert access_warnings(replace(DB.spec, https=Https(("a.test",), 80)), Snapshot()) == [warning]
    options = structs.replace(TASK.options, capabilities_added=("CAP_NET_ADMIN",))
    (warning,) = access_warnings(replace(DB.spec, task=replace(TASK, options=options)), Snapshot())
    assert "NET_ADMIN can remove the rules" in warning


def test_router_causes_no_warning_without_a_restricted_neighbor() -> None:
    router = service("vpn", {ANTI_SPOOFING_LABEL: "false"}).spec
    detached = replace(DB, spec=replace(DB.spec, task=TaskSpec("image")))
    earlier_spec = service("vpn", {ALLOW_LABEL: "web"})
    assert not access_warnings(router, snapshot_of(service("web"), detached, earlier_spec))


@pytest.mark.parametrize("options", [{}, {"encrypted": ""}])
def test_policy_on_an_unencrypted_network_is_reported(options: dict[str, str]) -> None:
    network = Network(NetworkId("net"), NetworkSpec("back", options=options))
    state = replace(snapshot_of(DB, service("web")), networks={network.id: network})
    warnings = access_warnings(DB.spec, state)
    assert ["network back is not encrypted" in it for it in warnings] == ([] if options else [True])
    findings = diagnose_policies("m1", state)
    assert [(it.severity, it.text) for it in findings] == [
        (Severity.WARNING, it) for it in warnings
    ]


@pytest.mark.parametrize("options", [{}, {"encrypted": ""}])
def test_client_restriction_on_an_unencrypted_ingress_network_is_reported(
    options: dict[str, str],
) -> None:
    ingress = Network(NetworkId("in"), NetworkSpec("ingress", options=options, ingress=True))
    state = Snapshot(networks={ingress.id: ingress})
    port, site = PortSpec("tcp", 80, 80), Https(("a.test",), 80)
    restricted = replace(port, access=Access(sources=("10.0.0.0/8",)))
    spec = ServiceSpec("web", TASK)
    for exposed in (
        replace(spec, ports=(restricted,)),
        replace(spec, https=replace(site, client_ca="ca")),
        replace(spec, https=replace(site, sources=("10.0.0.0/8",))),
    ):
        assert len(access_warnings(exposed, state)) == (not options)
    local = replace(restricted, mode=PublishMode.HOST)
    assert not access_warnings(replace(spec, ports=(port, local), https=site), state)
