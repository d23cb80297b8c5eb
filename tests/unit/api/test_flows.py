"""Flows are attributed to the right services, and forged records stay within their bounds."""

from collections.abc import Mapping
from dataclasses import replace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.admission.egress_checks import check_egress
from cluster.api.flows import address_history
from cluster.api.flows.address_history import AddressHistory
from cluster.api.flows.suggestions import Suggestion
from cluster.api.flows.summary import Report, Summary, summarize
from cluster.api.http.node_client import RESPONSE_BYTES_MAX
from cluster.client.compose.fields import service_name
from cluster.model.access import AccessPolicy, access_policy
from cluster.model.container import ContainerOptions, Mount, MountKind
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import Meta, NetworkId, NodeId, ServiceId, TaskId
from cluster.model.label_names import STACK_LABEL
from cluster.model.labels import ALLOW_LABEL, EGRESS_LABEL, read_settings
from cluster.model.node import Node, NodeDescription, NodeSpec, Role
from cluster.model.service import NetworkAttachmentSpec, Service, ServiceSpec, TaskSpec
from cluster.model.standalone import GuestKind, GuestSpec
from cluster.model.task import Attachment, Task, TaskState, TaskStatus
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import tasks_of
from dataplane.dns.history import Lookups
from dataplane.flows import (
    NAMES_MAX,
    OTHER_RECORDS_PORT,
    RECORDS_MAX,
    Event,
    NodeFlows,
    Record,
    SandboxFlows,
    fair_shares,
    is_oversized,
)
from dataplane.kernel.flow_reader import FlowReader
from dataplane.kernel.netlink.nft_dumps import SetElement
from dataplane.plan import NodePlan, Sandbox
from tests.fakes.specs import with_labels

NOW, ADDRESS = 2e9, "10.0.0.5"
N1, N2, NETWORK = NodeId("n1"), NodeId("n2"), NetworkId("net")
SPEC = TaskSpec("image", networks=(NetworkAttachmentSpec(NETWORK),))


def task(name: str, address: str = ADDRESS, ago_s: float = 1000, ended_ago_s: float = 0) -> Task:
    state = TaskState.COMPLETE if ended_ago_s else TaskState.RUNNING
    return Task(
        TaskId(f"{name}-{ago_s}"), ServiceId(name), name, SPEC, slot=1, node=N1,
        status=TaskStatus(state, NOW - (ended_ago_s or ago_s)), meta=Meta(1, NOW - ago_s),
        attachments=(Attachment(NETWORK, address),),
    )  # fmt: skip


API, DB = task("shop_api"), task("shop_db", "10.0.0.2")


def call(ago_s: float = 1, count: int = 5, event: Event = Event.ACCEPTED, port: int = 80) -> Record:
    return Record(event, ADDRESS, 6, port, count, NOW - ago_s)


def state(*tasks: Task) -> Snapshot:
    def service(it: Task) -> Service:
        labels = {STACK_LABEL: "shop"} if it.service_name.startswith("shop_") else {}
        spec = ServiceSpec(it.service_name, it.spec)
        return Service(it.service, with_labels(spec, labels | it.service_labels))

    return Snapshot(
        nodes={it: Node(it, NodeSpec(Role.WORKER), NodeDescription(it), 1, "") for it in (N1, N2)},
        services={it.service: service(it) for it in tasks if str(it.id) != it.service},
        tasks=tasks_of(tasks),
    )


def summary(records: Mapping[TaskId, list[Record]], *tasks: Task) -> Summary:
    """Summarize a report that covers all tasks."""
    sandboxes = {
        str(it.id): SandboxFlows(it.meta.created_at, tuple(records.get(it.id, ())))
        for it in (DB, *tasks)
    }
    return summarize(state(DB, *tasks), {N1: Report(NodeFlows(NOW, sandboxes), NOW)}, NOW)


def sources(found: Summary) -> dict[str, int]:
    return {it.source.name: it.connections for it in found.flows}


def allowed(found: Summary) -> tuple[list[str] | None, str]:
    (it,) = (it for it in found.suggestions if it.service == "shop_db")
    return it.allow, "\n".join(it.warnings)


def test_reused_address_is_named_after_its_holder_at_the_time() -> None:
    old, new = task("shop_old", ended_ago_s=500), task("shop_new", ago_s=400)
    assert sources(summary({DB.id: [call(600)]}, old, new)) == {"shop_old": 5}
    assert sources(summary({DB.id: [call(450)]}, old, new)) == {ADDRESS: 5}
    assert sources(summary({DB.id: [call(1)]}, old, new)) == {"shop_new": 1, ADDRESS: 4}
    deleted = summary({DB.id: [call(600)]}, new)
    assert allowed(deleted) == ([], f"the label cannot name these callers: {ADDRESS} (unknown)")


def after_deletion(deleted: list[Task], record: Record, *tasks: Task) -> Summary:
    history = AddressHistory(None)
    history.update(tasks_of([DB, *deleted, *tasks]), tasks_of([DB, *tasks]), NOW)
    report = Report(NodeFlows(NOW, {DB.id: SandboxFlows(NOW - 1000, (record,))}), NOW)
    return summarize(state(DB, *tasks), {N1: report}, NOW, history.tenures())


def test_deleted_task_is_named_only_for_the_time_in_which_it_held_the_address() -> None:
    job = task("shop_job", ended_ago_s=500)
    assert sources(after_deletion([job], call(600))) == {"shop_job": 5}
    assert sources(after_deletion([job], call(450))) == {ADDRESS: 5}
    assert sources(after_deletion([job], call(1), task("shop_new", ago_s=400))) == {"shop_new": 5}


def test_history_forgets_the_oldest_addresses_at_its_limit(monkeypatch) -> None:
    monkeypatch.setattr(address_history, "TENURES_MAX", 2)
    history = AddressHistory(None)
    for name in ("a", "b", "a", "c"):
        history.update(tasks_of([task(name)]), tasks_of([]), NOW)
    assert [(it.party.name, it.last) for it in history.tenures()] == [("a", NOW), ("c", NOW)]


def test_task_is_not_named_for_the_time_in_which_it_waited_for_an_address() -> None:
    waited = task("shop_new")
    sandboxes = {DB.id: SandboxFlows(NOW - 1000, (call(600),)), waited.id: SandboxFlows(NOW - 400)}
    report = Report(NodeFlows(NOW, {str(key): it for key, it in sandboxes.items()}), NOW)
    assert sources(summarize(state(DB, waited), {N1: report}, NOW)) == {ADDRESS: 5}


@pytest.mark.parametrize("key", ["api.eu", "long" * 15])
def test_renamed_caller_is_admitted_by_its_suggested_name_and_by_its_key(key: str) -> None:
    name = service_name("shop", key)
    (suggested,) = allowed(summary({DB.id: [call()]}, task(name)))[0] or [""]
    for item in (suggested, key):
        spec = with_labels(ServiceSpec("shop_db", SPEC), {STACK_LABEL: "shop", ALLOW_LABEL: item})
        assert access_policy(spec, {name: name}) == AccessPolicy(
            tuple(sorted([name, "shop_db"])), ()
        )


def test_callers_get_the_names_that_the_label_uses() -> None:
    labels = {"hivewire.job-of": "shop_api"}
    job = replace(task("shop_job"), service_labels=labels, service_settings=read_settings(labels))
    container = replace(task("box"), id=TaskId("box"))
    guest = replace(container, guest=GuestSpec(next(iter(GuestKind))))
    for caller, expected in (
        (job, ["api"]),
        (task("other_api"), ["other_api"]),
        (guest, ["box@n1"]),
    ):
        assert allowed(summary({DB.id: [call()]}, caller)) == (expected, "")
    # In the stack, `api` would mean `shop_api`.
    for callers in ([container], [task("api"), task("shop_api", "10.0.0.9")]):
        allow, warnings = allowed(summary({DB.id: [call()]}, *callers))
        assert (allow, "cannot name" in warnings) == ([], True)


@pytest.mark.parametrize(
    "records",
    [
        [call(event=Event.REFUSED)],
        [call(port=port) for port in range(1, 200)],
        [Record(Event.ACCEPTED, ADDRESS, 1, 0, 1, NOW)],
    ],
    ids=["denied", "scan", "ping"],
)
def test_caller_is_listed_but_not_suggested(records: list[Record]) -> None:
    found = summary({DB.id: records}, task("shop_api"))
    assert [it.source.name for it in found.flows] == ["shop_api"]
    assert allowed(found)[0] == []


def test_egress_lists_names_and_the_addresses_that_names_do_not_admit() -> None:
    records = [
        Record(Event.OPENED, "1.1.1.1", 6, 443, 1, NOW, ("a.example", "b.example")),
        Record(Event.OPENED, "192.168.0.9", 6, 5432, 1, NOW, ("lan.example",)),
        Record(Event.OPENED, "2606:4700::1", 17, 53, 1, NOW, ("?",)),
        Record(Event.OPENED, "8.8.8.8", 1, 0, 1, NOW),
        Record(Event.BLOCKED, "9.9.9.9", 6, 25, 1, NOW),
    ]
    assert set(summary({DB.id: records}).suggestions[0].egress or ()) == {
        "a.example:443", "b.example:443", "lan.example:5432", "192.168.0.9:5432",
        "[2606:4700::1]:53", "8.8.8.8",
    }  # fmt: skip


def suggestion(caller: Task, *records: Record) -> Suggestion:
    return summary({caller.id: list(records)}, caller).suggestions[0]


def opened(peer: str, *names: str, protocol: int = 6, port: int = 443) -> Record:
    return Record(Event.OPENED, peer, protocol, port, 1, NOW, names)


@pytest.mark.parametrize(
    "caller",
    [
        replace(API, spec=replace(SPEC, options=ContainerOptions(capabilities_added=("ALL",)))),
        replace(API, spec=replace(SPEC, mounts=(Mount(MountKind.BIND, "/s", "/run/docker.sock"),))),
        replace(API, service_labels={"hivewire.anti-spoofing": "false"}),
    ],
    ids=["capability", "socket", "spoofing"],
)
def test_egress_label_that_the_api_would_reject_is_left_out(caller: Task) -> None:
    spec = state(caller).services[caller.service].spec
    with pytest.raises(InvalidArgumentError):
        check_egress(with_labels(spec, {**spec.labels, EGRESS_LABEL: ""}))
    found = suggestion(caller, opened("1.1.1.1", "a.example"))
    assert (found.allow, found.egress) == ([], None)
    assert "cannot be enforced" in found.warnings[0]


@pytest.mark.parametrize(
    ("record", "warning"),
    [
        (opened("192.168.0.9", protocol=1, port=0), "admits all ports of 192.168.0.9"),
        (opened("8.8.8.8", "dns.example", protocol=17, port=53), "8.8.8.8 is a name server"),
        (opened("1.1.1.1", "a.example", "b.example"), "a.example, b.example share an address"),
        (opened("1.1.1.1"), "no name is known for 1.1.1.1"),
        (opened("1.1.1.1", "?"), "no name is known for 1.1.1.1"),
        (opened("192.168.0.9", "lan.example"), "lan.example has a private address"),
    ],
)
def test_entry_that_may_admit_too_much_or_too_little_has_a_warning(
    record: Record, warning: str
) -> None:
    (found,) = suggestion(API, record, record).warnings
    assert warning in found


def test_exact_entries_have_no_warning() -> None:
    assert not suggestion(API, opened("1.1.1.1", "a.example"), opened("192.168.0.9")).warnings


def test_address_in_extra_hosts_is_listed_although_a_name_has_it_too() -> None:
    caller = replace(API, spec=replace(SPEC, hosts=(("1.1.1.1", "b.example"),)))
    found = suggestion(caller, opened("1.1.1.1", "a.example"))
    assert found.egress == ["1.1.1.1:443", "a.example:443"]


def test_names_of_srv_and_txt_lookups_are_suggested() -> None:
    names = ("_mongodb._tcp.db.example", "db.example", "shard.example", "10.0.0.1", "?")
    lookups = [Record(Event.RESOLVED, it, 0, OTHER_RECORDS_PORT, 1, NOW) for it in names]
    found = suggestion(API, opened("1.1.1.1", "shard.example"), *lookups)
    assert found.egress == ["_mongodb._tcp.db.example:9", "db.example:9", "shard.example:443"]
    assert found.warnings == [
        "these names had lookups but no connection, and would not resolve: 10.0.0.1, ?"
    ]


def test_name_that_was_only_resolved_has_a_warning_but_no_row() -> None:
    """Some programs, such as nginx, do not start if a name in their settings does not resolve."""
    lookups = [Record(Event.RESOLVED, it, 0, 0, 1, NOW) for it in ("a.example", "idle.example")]
    found = summary({API.id: [opened("1.1.1.1", "a.example"), *lookups]}, API)
    assert [it.port for it in found.flows] == ["443/tcp"]
    assert found.suggestions[0].egress == ["a.example:443"]
    assert found.suggestions[0].warnings == [
        "these names had lookups but no connection, and would not resolve: idle.example"
    ]


def test_current_entries_are_not_dropped_unnoticed() -> None:
    labels = {ALLOW_LABEL: "restore", EGRESS_LABEL: "a.example:443,rare.example:25"}
    found = suggestion(replace(API, service_labels=labels), opened("1.1.1.1", "a.example"))
    assert found.warnings == [
        "these entries of the current labels are left out: rare.example:25, restore"
    ]


def test_node_cannot_report_the_tasks_of_another_node() -> None:
    forged = Report(NodeFlows(NOW, {DB.id: SandboxFlows(0, (call(),))}), NOW)
    found = summarize(state(DB, task("shop_api")), {N1: None, N2: forged}, NOW)
    assert (found.flows, found.suggestions) == ([], [])
    assert found.warnings == ["node n1 did not respond, so its tasks' connections are missing"]


def test_node_cannot_report_a_time_that_clients_fail_to_format() -> None:
    flows = NodeFlows(2**40, {str(DB.id): SandboxFlows(0, (call(),))})
    (flow,) = summarize(state(DB), {N1: Report(flows, NOW)}, NOW).flows
    assert flow.last_used_at == 0


def test_observation_starts_after_lost_records_and_names_unobserved_services() -> None:
    lost = task("shop_db", "10.0.0.3", ago_s=2000, ended_ago_s=300)
    # The node's clock is a day behind.
    flows = NodeFlows(NOW - 86_400, {DB.id: SandboxFlows(NOW - 86_400 - 1000)})
    for tasks, expected_s in (([], 1000), ([lost], 300)):
        found = summarize(state(DB, task("shop_job"), *tasks), {N1: Report(flows, NOW)}, NOW)
        assert [it.observed_seconds for it in found.suggestions] == [expected_s]
        assert "shop_job has not been observed" in allowed(found)[1]
        assert found.warnings == ["the records of shop_job.1 cannot be read"]


@pytest.mark.promise("node-shares")
@given(st.lists(st.integers(0, 50), max_size=8), st.integers(0, 100))
def test_fair_shares_keep_the_limit_and_spare_small_holders(sizes: list[int], limit: int) -> None:
    before = {str(n): SandboxFlows(0, (call(),) * size) for n, size in enumerate(sizes)}
    after = fair_shares(before, limit)
    assert sum(len(it.records) for it in after.values()) == min(limit, sum(sizes))
    for key, it in after.items():
        assert it.is_full == (it.records != before[key].records)
        assert len(it.records) >= min(len(before[key].records), limit // len(sizes))


def test_long_names_cannot_make_a_report_oversized() -> None:
    record = Record(Event.OPENED, "1.1.1.1", 17, 1, 1, NOW, ("a" * 253,) * NAMES_MAX)
    whole = {"a": SandboxFlows(0, (record,) * 3000)}
    shares = fair_shares(whole, RECORDS_MAX)
    assert is_oversized(NodeFlows(NOW, whole))
    assert not is_oversized(NodeFlows(NOW, shares))
    assert len(msgspec.json.encode(shares)) < RESPONSE_BYTES_MAX


_TEXT = (
    st.text()
    | st.text("a.*/:,\n\x1b'\"%$1", max_size=6)
    | st.sampled_from([ADDRESS, "1.1.1.1", "::"])
)
_UINT64 = st.integers(0, 2**64 - 1)


@given(
    st.sampled_from(Event),
    st.lists(st.tuples(_TEXT, _TEXT), max_size=3),
    st.binary(min_size=12, max_size=12) | st.binary(min_size=24, max_size=24) | st.binary(),
    _UINT64,
    _UINT64,
)
def test_forged_elements_give_a_valid_report(
    event: Event, resolved: list[tuple[str, str]], key: bytes, packets: int, expires_ms: int
) -> None:
    """Otherwise, one task could make the manager reject its whole node's report."""
    reader = FlowReader(NodePlan(), Sandbox("a"), Lookups(tuple(resolved)), lambda: NOW)
    reader.add_elements(event, [SetElement(key, b"", packets, expires_ms)], 10, 3600)
    msgspec.json.decode(msgspec.json.encode(reader.records), type=list[Record])


@given(
    st.lists(
        st.tuples(
            st.integers(0, 5), _TEXT, st.sampled_from([1, 6, 17, 255]), st.integers(0, 65_536),
            st.integers(0, 2**41), st.floats(0, 2**41), st.lists(_TEXT, max_size=2),
        ),
        max_size=3,
    )
)  # fmt: skip
def test_forged_report_is_rejected_or_gives_safe_output(raw: list[object]) -> None:
    try:
        records = msgspec.convert(raw, list[Record])
    except msgspec.ValidationError:
        return
    found = summary({DB.id: records}, task("shop_api"))
    for flow in found.flows:
        assert (flow.source.name + flow.destination.name).isprintable()
        assert 0 <= flow.last_used_at <= NOW
    for it in found.suggestions:
        assert it.egress is not None
        assert "".join(it.warnings).isprintable()
        assert not set("*/ \"'$,") & set("".join(it.egress))
        read_settings({ALLOW_LABEL: ",".join(it.allow or ()), EGRESS_LABEL: ",".join(it.egress)})
