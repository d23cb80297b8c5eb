"""Creating, inspecting, updating and deleting services through the API."""

from dataclasses import replace

import pytest

from cluster.model.ids import NodeId, ServiceId
from cluster.model.label_names import JOB_OF_LABEL
from cluster.model.node import Feature, NodeState, Role
from cluster.model.service import (
    EndpointMode,
    Platform,
    PublishMode,
    RestartCondition,
    ServiceMode,
    UpdateConfig,
    UpdateOrder,
)
from cluster.model.volume import VolumeBinding
from cluster.state.changes import PutNode, PutVolumeBinding, SetNodeState
from tests.fakes.backend import MemoryBackend, make_node
from tests.unit.api.caller import SERIAL_JOB, Caller, container, filters, service_spec, update


async def create(api: Caller, spec: object) -> ServiceId:
    answer = await api.post("/services/create", spec, 201)
    return ServiceId(answer["ID"])


async def test_create_accepts_docker_cli_request(api: Caller, backend: MemoryBackend) -> None:
    network = (await api.post("/networks/create", {"Name": "ov0"}, 201))["Id"]
    service_id = await create(api, {
        "Name": "full", "Labels": {"svc": "l"},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "host:latest", "Labels": {"cl": "v"}, "Command": ["/bin/sh"],
                "Args": ["-c", "true"], "Hostname": "h", "Env": ["A=1", "B=two=2", "C"],
                "Dir": "/srv", "User": "0", "Init": False, "StopSignal": "int",
                "StopGracePeriod": 3_000_000_000, "Hosts": ["10.9.9.9 extra"], "DNSConfig": {},
                "Privileges": {"CredentialSpec": None, "NoNewPrivileges": False},
                "Healthcheck": {"Test": ["NONE"]},
            },
            "Resources": {
                "Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 67_108_864, "Pids": 99},
                "Reservations": {"NanoCPUs": 100_000_000},
            },
            "RestartPolicy": {"Condition": "on-failure", "Delay": 2_000_000_000, "MaxAttempts": 3,
                              "Window": 60_000_000_000},
            "Placement": {
                "Constraints": ["node.role==manager"],
                "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}],
                "MaxReplicas": 2, "Platforms": [{"Architecture": "amd64", "OS": "linux"}],
            },
            "Networks": [{"Target": "ov0", "Aliases": ["fulla"]}],
            "ForceUpdate": 0,
        },
        "Mode": {"Replicated": {"Replicas": 2}},
        "UpdateConfig": {"Parallelism": 2, "Order": "start-first"},
        "EndpointSpec": {"Mode": "vip", "Ports": [
            {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8081, "PublishMode": "host"},
            {"Protocol": "udp", "TargetPort": 53, "PublishedPort": 8082}]},
    })  # fmt: skip
    spec = backend.snapshot().services[service_id].spec
    task = spec.task
    assert (spec.name, spec.replicas, spec.labels) == ("full", 2, {"svc": "l"})
    assert spec.update == UpdateConfig(parallelism=2, order=UpdateOrder.START_FIRST)
    assert (task.image, task.entry_point, task.command) == ("host", ("/bin/sh",), ("-c", "true"))
    assert task.environment == (("A", "1"), ("B", "two=2"), ("C", ""))
    assert (task.hostname, task.working_directory, task.user) == ("h", "/srv", "0")
    assert (task.stop_signal, task.stop_grace_s) == ("SIGINT", 3.0)
    assert task.hosts == (("10.9.9.9", "extra"),)
    assert (task.limits.nano_cpus, task.limits.memory_bytes) == (500_000_000, 67_108_864)
    assert task.reservations.nano_cpus == 100_000_000
    assert task.restart.condition is RestartCondition.ON_FAILURE
    assert (task.restart.delay_s, task.restart.attempts_max, task.restart.window_s) == (2, 3, 60)
    assert task.placement.constraints == ("node.role==manager",)
    assert task.placement.spread_over == ("node.labels.zone",)
    assert task.placement.replicas_max_per_node == 2
    assert [(a.target, a.aliases) for a in task.networks] == [(network, ("fulla",))]
    assert [(p.protocol, p.target_port, p.published_port, p.mode) for p in spec.ports] == [
        ("tcp", 80, 8081, PublishMode.HOST),
        ("udp", 53, 8082, PublishMode.INGRESS),
    ]
    view = await api.get("/services/full")
    assert view["Spec"]["TaskTemplate"]["Networks"] == [{"Target": network, "Aliases": ["fulla"]}]
    assert view["Spec"]["UpdateConfig"] == {
        "Parallelism": 2,
        "Order": "start-first",
        "FailureAction": "pause",
        "MaxFailureRatio": 0,
    }
    assert view["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] == "host:latest"


async def test_create_accepts_keys_in_any_case(api: Caller, backend: MemoryBackend) -> None:
    service_id = await create(api, {
        "name": "py", "taskTemplate": {"containerspec": {"image": "host", "args": ["x"],
                                                         "LABELS": {"Image": "kept"}}},
        "Mode": {"replicated": {"replicas": 3}}, "EndpointSpec": None, "Labels": None,
        "Custom": {"replicas": None, "deep": [1]},
    })  # fmt: skip
    spec = backend.snapshot().services[service_id].spec
    assert (spec.name, spec.replicas, spec.task.labels) == ("py", 3, {"Image": "kept"})
    view = (await api.get("/services/py"))["Spec"]
    assert view["Mode"] == {"Replicated": {"Replicas": 3}}
    assert view["TaskTemplate"]["ContainerSpec"]["Labels"] == {"Image": "kept"}
    assert "Custom" not in view
    assert view["EndpointSpec"] == {"Mode": "vip"}
    assert view["Labels"] == {}


async def test_defaults_are_applied_and_shown_on_request(
    api: Caller, backend: MemoryBackend
) -> None:
    service_id = await create(api, service_spec("web", Mode={"Replicated": {}}))
    spec = backend.snapshot().services[service_id].spec
    assert (spec.mode, spec.replicas) == (ServiceMode.REPLICATED, 1)
    assert spec.endpoint_mode is EndpointMode.VIP
    assert spec.task.restart.delay_s == 5.0
    view = (await api.get("/services/web"))["Spec"]
    assert view["Mode"] == {"Replicated": {"Replicas": 1}}
    assert "RollbackConfig" not in view
    full = (await api.get("/services/web", insertDefaults="true"))["Spec"]
    assert full["RollbackConfig"]["Parallelism"] == 1
    assert full["TaskTemplate"]["RestartPolicy"]["Condition"] == "any"
    assert full["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"] == 10_000_000_000


async def test_container_options_round_trip(api: Caller) -> None:
    options = {
        "Groups": ["audio"], "Ulimits": [{"Name": "nofile", "Soft": 10, "Hard": -1}],
        "CapabilityAdd": ["CAP_NET_ADMIN"], "CapabilityDrop": ["ALL"], "Init": True,
        "Sysctls": {"net.core.somaxconn": "1024"}, "ReadOnly": True, "OomScoreAdj": -5,
        "Privileges": {"NoNewPrivileges": True},
    }  # fmt: skip
    created = await api.post("/services/create", container(Image="nginx", **options), 201)
    assert created["Warnings"] is None
    (task,) = await api.get("/tasks")
    assert options.items() <= task["Spec"]["ContainerSpec"].items()


async def test_name_is_generated_when_omitted(api: Caller) -> None:
    service_id = await create(api, service_spec(""))
    assert (await api.get(f"/services/{service_id}"))["Spec"]["Name"] == f"service-{service_id[:8]}"


@pytest.mark.parametrize(
    ("image", "typed"),
    [("host", "host"), ("host:latest", "host"), ("host@sha256:" + "a" * 64, "host"),
     ("/srv/rootfs", "/srv/rootfs"), ("nginx:1.27", "nginx:1.27"), ("r.example:5000/a/b",) * 2],
)  # fmt: skip
async def test_image_name_is_normalized(
    api: Caller, backend: MemoryBackend, image: str, typed: str
) -> None:
    service_id = await create(api, container(Image=image))
    assert backend.snapshot().services[service_id].spec.task.image == typed


def _ports(*ports: object, mode: str = "vip") -> dict[str, object]:
    return service_spec(EndpointSpec={"Mode": mode, "Ports": list(ports)})


def _task(**keys: object) -> dict[str, object]:
    return service_spec(
        TaskTemplate={"ContainerSpec": {"Image": "host", "Args": ["sleep"]}, **keys}
    )


def _secret_of(user: str) -> dict[str, object]:
    file = {"Name": "key", "UID": user}
    return container(Secrets=[{"SecretID": "x", "SecretName": "key", "File": file}])


LONG = "9" * 5000
"""More digits than `int` accepts."""
REFUSED = [
    (service_spec("a b"), 400, "DNS name component"),
    (service_spec("-a"), 400, "DNS name component"),
    (service_spec("a\n"), 400, "DNS name component"),
    (service_spec("a" * 64), 400, "63 characters or fewer"),
    (service_spec("a" * 62 + "!"), 400, "DNS name component"),
    (service_spec(Mode={"Replicated": {"Replicas": -1}}), 400, "Replicas must be between"),
    (service_spec(Mode={"Replicated": {"Replicas": 1.5}}), 400, "an integer"),
    (service_spec(Mode={"Replicated": {"Replicas": 10_001}}), 400, "at most 10000"),
    (service_spec(Mode={"Replicated": {}, "Global": {}}), 400, "only one service mode"),
    (service_spec(Mode={"Sometimes": {}}), 400, "unknown service mode"),
    (service_spec(Mode={"GlobalJob": {}}, UpdateConfig={"Order": "stop-first"}), 400,
     "a job cannot have"),
    (service_spec(Mode=5), 400, "Mode must be an object"),
    (service_spec(Labels={"a": None, "b": 1}), 400, "Labels.b must be a string"),
    (service_spec(TaskTemplate={}), 400, "image reference must be provided"),
    (service_spec(TaskTemplate=[1]), 400, "TaskTemplate must be an object"),
    (service_spec(TaskTemplate={"ContainerSpec": {"Image": "host"}}), 400, "command is required"),
    (container(Image="Alpine"), 400, "lowercase"),
    (container(Args=["sleep", 5]), 400, "Args[1] must be a string"),
    (container(Args=["a\0b"]), 400, "NUL"),
    (container(Env=["=x"]), 400, "no variable name"),
    (container(Hostname="{{if .Node.ID}}x{{end}}"), 501,
     "Hostname: template expression {{if .Node.ID}} is not supported"),
    (container(Hostname="h-{{.Task.Place}}"), 400,
     "Hostname: unknown template field {{.Task.Place}}"),
    (container(Hostname="a b"), 400, "expected a hostname"),
    (_task(Networks=[{"Target": "shop", "Aliases": ["a b"]}]), 400, "expected a hostname"),
    (container(Dir="tmp"), 400, "absolute path"),
    (container(Hosts=["extra 10.0.0.1"]), 400, "expected an IP address"),
    (container(StopSignal="SIGNOPE"), 400, "invalid stop signal"),
    (container(StopGracePeriod=-1), 400, "StopGracePeriod must be between"),
    (container(Mounts=[{"Type": "bind", "Source": "x", "Target": "/x"}]), 400, "absolute path"),
    (container(ReadOnly=True), 501, "ReadOnly is supported only for container images"),
    (container(CapabilityDrop=["FLY"]), 400, 'unknown capability: "FLY"'),
    (container(Image="x", Ulimits=[{"Name": "n"}]), 400, "invalid ulimit type: n"),
    (container(Image="x", Ulimits=[{"Name": "cpu", "Soft": 2, "Hard": 1}]), 400, "ulimit soft"),
    (container(Image="x", Sysctls={"kernel.panic": "1"}), 400, "not in a separate kernel"),
    (container(Privileges={"Seccomp": {"Mode": "unconfined"}}), 501,
     "unconfined is not supported"),
    (container(DNSConfig={"Nameservers": ["ns1"]}), 400, "expected an IP address"),
    (container(DNSConfig={"Nameservers": ["10.0.0.53"] * 4}), 400, "at most 3 servers"),
    (container(DNSConfig={"Options": ["a b"]}), 400, "expected a single word"),
    (_task(Resources={"Limits": {"NanoCPUs": 5}}), 400, "Must be at least 0.001"),
    (_task(Resources={"Limits": {"MemoryBytes": 5}}), 400, "Must be at least 4MiB"),
    (_task(Resources={"Limits": {"Pids": -1}}), 400, "Pids must be between 0 and"),
    (_task(RestartPolicy={"Condition": "perhaps"}), 400, "invalid RestartCondition"),
    (_task(RestartPolicy={"Delay": -5}), 400, "Delay must be between"),
    (_task(Placement={"Constraints": ["node.role"]}), 400, "constraint"),
    (_task(Networks=[{"Target": "nope"}]), 404, "network nope not found"),
    (_task(Networks=[{"Target": "host"}, {"Target": "shop"}]), 400, "cannot be combined"),
    (_task(Networks=[{"Target": "bridge"}, {"Target": "none"}]), 400, "cannot be combined"),
    ({**_ports({"TargetPort": 80}), **_task(Networks=[{"Target": "host"}])}, 400, "host's ports"),
    (_task(Networks=[{"Target": "ingress"}]), 400, "ingress network"),
    (_task(Networks=[{"Target": "shop"}, {"Target": "shop"}]), 400, "more than once"),
    (_task(Networks=[{"Target": "shop", "DriverOpts": {"x": "y"}}]), 501, "DriverOpts"),
    (_task(Runtime="plugin"), 501, "plugin"),
    (_task(LogDriver={"Name": "gelf"}), 501, 'logging driver "gelf" is not supported'),
    (_task(LogDriver={"Name": "journald", "Options": {"env": "A"}}), 400, "'env' is not supported"),
    (_task(LogDriver={"Options": {"max-size": "10x"}}), 400, "invalid max-size"),
    (_task(LogDriver={"Options": {"max-file": "0"}}), 400, "max-file must be"),
    (_task(LogDriver={"Options": {"max-file": LONG}}), 400, "max-file must be"),
    (_task(LogDriver={"Options": {"max-size": LONG}}), 400, "invalid max-size"),
    (_secret_of(LONG), 400, "expected a numeric user or group ID"),
    (_task(LogDriver={"Options": {"colour": "x"}}), 400, "unknown log opt 'colour'"),
    (service_spec(UpdateConfig={"Order": "last"}), 400, "unrecognized update order last"),
    (service_spec(UpdateConfig={"FailureAction": "x"}), 400, "unrecognized update failure action"),
    (service_spec(RollbackConfig={"FailureAction": "rollback"}), 400, "failure action rollback"),
    (service_spec(UpdateConfig={"MaxFailureRatio": 1.1}), 400, "cannot be less than 0 or bigger"),
    (service_spec(UpdateConfig={"Delay": -1}), 400, "update-delay cannot be negative"),
    (_ports({"TargetPort": 0}), 400, "TargetPort must be between 1 and 65535"),
    (_ports({"PublishedPort": 80}), 400, "needs a target port"),
    (_ports({"TargetPort": 80, "PublishedPort": 70_000}), 400, "PublishedPort must be between"),
    (_ports({"TargetPort": 80, "Protocol": "sctp"}), 400, "sctp kernel module"),
    (_ports({"TargetPort": 80, "Protocol": "icmp"}), 400, "protocol"),
    (_ports({"TargetPort": 80, "PublishMode": "all"}), 400, "invalid PublishMode"),
    (_ports({"TargetPort": 80}, mode="dnsrr"), 400, "dnsrr mode"),
    (_ports({"TargetPort": 80}, mode="ip"), 400, "invalid EndpointMode"),
    (_ports({"TargetPort": 80, "PublishedPort": 8}, {"TargetPort": 81, "PublishedPort": 8}), 400,
     "duplicate published ports"),
    (_ports({"TargetPort": 80, "PublishedPort": 9999}), 400,
     "rpc error: code = InvalidArgument desc = port '9999' is already in use by service 'first'"),
    (service_spec("first"), 409, "service first already exists"),
    (service_spec("FIRST"), 409, "service first already exists"),
]  # fmt: skip


@pytest.mark.parametrize(("spec", "status", "message"), REFUSED)
async def test_create_rejects_invalid_spec(
    api: Caller, backend: MemoryBackend, spec: object, status: int, message: str
) -> None:
    await api.post("/networks/create", {"Name": "shop"}, 201)
    ports = [{"TargetPort": 80, "PublishedPort": 9999}]
    await create(api, service_spec("first", EndpointSpec={"Ports": ports}))
    before = backend.snapshot()
    assert message in await api.refused("POST", "/services/create", status, spec)
    assert backend.snapshot() is before


async def test_update_replaces_spec_and_keeps_previous_spec(api: Caller) -> None:
    await create(api, service_spec())
    old = await api.get("/services/web")
    assert "PreviousSpec" not in old
    version = str(old["Version"]["Index"])
    spec = {**old["Spec"], "Mode": {"Replicated": {"Replicas": 3}}, "Labels": {"a": "b"}}
    assert await api.post("/services/web/update", spec, version=version) == {"Warnings": None}
    new = await api.get("/services/web")
    assert new["Spec"] == spec
    assert new["PreviousSpec"] == old["Spec"]
    assert (await api.get("/services", status="true"))[0]["ServiceStatus"] == {
        "RunningTasks": 3,
        "DesiredTasks": 3,
        "CompletedTasks": 0,
    }
    for stale in (version, "1", "999999"):
        text = await api.refused("POST", "/services/web/update", 500, spec, version=stale)
        assert text.endswith("update out of sequence")


async def test_update_accepts_rollback_none(api: Caller) -> None:
    """Docker 29 sends `rollback=none`, which the Docker Engine treats as an absent parameter."""
    await create(api, service_spec())
    old = await api.get("/services/web")
    version, spec = str(old["Version"]["Index"]), {**old["Spec"], "Labels": {"a": "b"}}
    await api.post("/services/web/update", spec, version=version, rollback="none")
    assert (await api.get("/services/web"))["Spec"]["Labels"] == {"a": "b"}


async def test_tasks_of_a_dead_node_do_not_count(api: Caller, backend: MemoryBackend) -> None:
    await create(api, service_spec(Mode={"Replicated": {"Replicas": 2}}))
    (node,) = backend.snapshot().nodes
    await backend.commit([SetNodeState(node, NodeState.DOWN, "gone")])
    (service,) = await api.get("/services", status="true")
    assert service["ServiceStatus"]["RunningTasks"] == 0


async def test_progress_is_added_on_request(api: Caller) -> None:
    await create(api, service_spec(Mode={"Replicated": {"Replicas": 2}}))
    assert "Progress" not in await api.get("/services/web")
    progress = (await api.get("/services/web", progress="true"))["Progress"]
    assert (progress["Working"], progress["Started"], progress["Desired"]) == (2, 2, 2)
    conditions = {task["ID"]: task["Condition"] for task in progress["Tasks"]}
    assert conditions == dict.fromkeys(progress["Slots"], "serving")
    assert (await api.get("/services", progress="true"))[0]["Progress"] == progress


async def test_platforms_are_kept_for_the_scheduler(api: Caller, backend: MemoryBackend) -> None:
    placement_json = {"Platforms": [{"Architecture": "s390x", "OS": "linux"}]}
    service_id = await create(api, _task(Placement=placement_json))
    placement = backend.snapshot().services[service_id].spec.task.placement
    assert placement.platforms == (Platform("linux", "s390x"),)
    (task,) = await api.get("/tasks")
    assert task["Spec"]["Placement"] == placement_json


async def test_rollback_restores_previous_spec(api: Caller) -> None:
    await create(api, service_spec())
    old = await api.get("/services/web")
    version = str(old["Version"]["Index"])
    text = await api.refused("POST", "/services/web/update", 400, old["Spec"], version=version,
                             rollback="previous")  # fmt: skip
    assert "does not have a previous spec" in text
    spec = {**old["Spec"], "Labels": {"a": "b"}}
    await api.post("/services/web/update", spec, version=version)
    version = str((await api.get("/services/web"))["Version"]["Index"])
    await api.post("/services/web/update", spec, version=version, rollback="previous")
    new = await api.get("/services/web")
    assert (new["Spec"], new["PreviousSpec"]) == (old["Spec"], spec)
    assert new["UpdateStatus"]["State"] == "rollback_started"
    await api.refused("POST", "/services/web/update", 400, spec, version="1", rollback="all")


async def test_settings_follow_updates_and_rollbacks_without_replacing_tasks(
    api: Caller, backend: MemoryBackend
) -> None:
    service_id = await create(api, service_spec(Labels={"hivewire.stop-delay": "3s"}))
    spec_version = backend.snapshot().services[service_id].spec_version
    for rollback, expected_s in (("none", None), ("previous", 3)):
        view = await api.get("/services/web")
        spec, version = {**view["Spec"], "Labels": {"a": "b"}}, str(view["Version"]["Index"])
        await api.post("/services/web/update", spec, version=version, rollback=rollback)
        service = backend.snapshot().services[service_id]
        assert service.spec.settings.stop_delay_s == expected_s
        assert service.spec_version == spec_version


@pytest.mark.parametrize(
    ("change", "status"),
    [({"Name": "other"}, 501), ({"Mode": {"Global": {}}}, 501), ({"Name": ""}, 400)],
)
async def test_update_rejects_rename_and_mode_change(
    api: Caller, change: dict[str, object], status: int
) -> None:
    await create(api, service_spec())
    view = await api.get("/services/web")
    spec = {**view["Spec"], **change}
    version = str(view["Version"]["Index"])
    await api.refused("POST", "/services/web/update", status, spec, version=version)
    await api.refused("POST", "/services/web/update", 400, spec)
    await api.refused("POST", "/services/nope/update", 404, service_spec(), version=version)


async def test_list_applies_filters(api: Caller) -> None:
    first = await create(api, service_spec("web", Labels={"a": "b"}))
    await create(api, service_spec("webshop", Mode={"Global": {}}))
    for wanted, count in (
        ({"name": ["web"]}, 2), ({"name": ["webs"]}, 1), ({"id": [first[:9]]}, 1),
        ({"mode": ["global"]}, 1), ({"label": ["a"]}, 1), ({"runtime": ["container"]}, 2),
        ({"runtime": ["plugin"]}, 0), ({"name": ["x"], "mode": ["global"]}, 0),
    ):  # fmt: skip
        assert len(await api.get("/services", filters=filters(**wanted))) == count, wanted
    assert len(await api.get("/services", filters='{"name":["webs"]}')) == 1
    await api.refused("GET", "/services", 400, filters='{"nome":["webs"]}')


async def test_ignored_log_option_produces_warning(api: Caller) -> None:
    driver = {"Name": "json-file", "Options": {"tag": "x", "max-size": "1m"}}
    answer = await api.post("/services/create", _task(LogDriver=driver), 201)
    assert answer["Warnings"] == ["TaskTemplate.LogDriver.Options.tag is stored, but has no effect"]


async def test_unknown_fields_produce_warnings(api: Caller) -> None:
    ports = [{"TargetPort": 80, "targetport ": 81}]
    spec = service_spec(
        Replicas_=2, Labels={"any": "key"}, EndpointSpec={"Ports": ports}, endpointspecs={}
    )
    answer = await api.post("/services/create", spec, 201)
    assert answer["Warnings"] == [
        "Replicas_ is not a known field and has no effect",
        "EndpointSpec.Ports.targetport  is not a known field and has no effect",
        "endpointspecs is not a known field and has no effect",
    ]
    many = service_spec("other", **{f"x{n}": "y" for n in range(100)})
    assert len((await api.post("/services/create", many, 201))["Warnings"]) == 10


async def test_delete_removes_service_and_tasks(api: Caller) -> None:
    await create(api, service_spec())
    await api.delete("/services/web")
    assert await api.refused("DELETE", "/services/web", 404) == "service web not found"
    assert await api.get("/tasks") == []


async def test_endpoint_shows_allocated_port_and_vip(api: Caller) -> None:
    await api.post("/networks/create", {"Name": "shop"}, 201)
    await create(api, service_spec(Networks=[{"Target": "shop"}],
                                   EndpointSpec={"Ports": [{"TargetPort": 80}]}))  # fmt: skip
    endpoint = (await api.get("/services/web"))["Endpoint"]
    assert endpoint["Spec"]["Mode"] == "vip"
    assert endpoint["Ports"] == [
        {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 30000, "PublishMode": "ingress"}
    ]
    assert endpoint["VirtualIPs"][0]["Addr"] == "10.0.0.2/24"


async def test_limits_produce_warning_when_node_lacks_cgroups(
    api: Caller, backend: MemoryBackend
) -> None:
    def without(name: str, index: int) -> PutNode:
        node = make_node(NodeId(name * 12 + "0"), name, Role.WORKER, index)
        return PutNode(
            replace(
                node, description=replace(node.description, features=frozenset({Feature.USERS}))
            )
        )

    await backend.propose([without("w1", 5), without("w2", 6)])
    backend.is_in_local_cluster = True
    limited = _task(Resources={"Limits": {"MemoryBytes": 1 << 26}}) | {"Mode": {"Global": {}}}
    answer = await api.post("/services/create", limited, 201)
    (warning,) = answer["Warnings"]
    assert "no effect on w1, w2: cgroups are not available" in warning
    service = await api.get(f"/services/{answer['ID']}")
    path, version = f"/services/{answer['ID']}/update", str(service["Version"]["Index"])
    assert await api.post(path, limited, version=version) == {"Warnings": [warning]}
    elsewhere = _task(
        Resources={"Limits": {"MemoryBytes": 1 << 26}},
        Placement={"Constraints": ["node.role==manager"]},
    )
    for spec in ({**elsewhere, "Name": "a"}, {**_task(), "Name": "b"}):
        assert (await api.post("/services/create", spec, 201))["Warnings"] is None


async def test_user_produces_warning_when_no_node_supports_it(
    api: Caller, backend: MemoryBackend
) -> None:
    (node,) = backend.snapshot().nodes.values()
    poor = replace(node.description, features=frozenset({Feature.LIMITS}))
    await backend.propose([PutNode(replace(node, description=poor))])
    answer = await api.post(
        "/services/create",
        _task(ContainerSpec={"Image": "host", "Args": ["sleep"], "User": "1000"}),
        201,
    )
    (warning,) = answer["Warnings"]
    assert "no node can run tasks as user 1000" in warning
    for name, user in (("a", "root"), ("b", "0:0"), ("c", "")):
        spec = {
            **_task(ContainerSpec={"Image": "host", "Args": ["sleep"], "User": user}),
            "Name": name,
        }
        assert (await api.post("/services/create", spec, 201))["Warnings"] is None


async def test_image_produces_warning_when_no_node_supports_it(
    api: Caller, backend: MemoryBackend
) -> None:
    (node,) = backend.snapshot().nodes.values()
    poor = replace(node.description, features=frozenset({Feature.LIMITS, Feature.USERS}))
    await backend.propose([PutNode(replace(node, description=poor))])
    image = _task(ContainerSpec={"Image": "nginx"})
    (warning,) = (await api.post("/services/create", image, 201))["Warnings"]
    assert "install the package crun on n1" in warning
    process = {**_task(), "Name": "a"}
    assert (await api.post("/services/create", process, 201))["Warnings"] is None


async def test_privileged_port_produces_warning_when_rootless(
    api: Caller, backend: MemoryBackend
) -> None:
    backend.published_port_min = 1024
    low = {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 80}
    ports = [low, {**low, "PublishedPort": 8080}, {**low, "PublishedPort": 0},
             {**low, "PublishedPort": 81, "PublishMode": "host"}]  # fmt: skip
    (warning,) = (await api.post("/services/create", _ports(*ports), 201))["Warnings"]
    assert warning.startswith("port 80/tcp is not reachable at this host's 127.0.x.y addresses")
    assert "ports below 1024 require root" in warning


async def test_dry_run_checks_and_changes_nothing(api: Caller) -> None:
    spec = service_spec("web")

    dry_run = await api.post("/services/create", spec, dryRun="true")
    await api.refused("POST", "/services/create", 400, {**spec, "Name": "we b"}, dryRun="true")
    await api.post("/networks/create", {"Name": "ov0"}, dryRun="true")
    assert await api.get("/services") == []
    assert "ov0" not in {n["Name"] for n in await api.get("/networks")}

    service_id = await create(api, spec)
    stored = await api.get(f"/services/{service_id}")
    assert stored["Spec"] == dry_run["Spec"]
    version = str(stored["Version"]["Index"])
    changed = {**spec, "Labels": {"a": "b"}}
    answer = await api.post(f"/services/{service_id}/update", changed, version=version, dryRun="1")
    assert answer["Spec"]["Labels"] == {"a": "b"}
    assert await api.get(f"/services/{service_id}") == stored


async def test_init_false_replaces_no_task_of_a_service_that_was_stored_without_it(
    api: Caller, backend: MemoryBackend
) -> None:
    container = {"Image": "host", "Command": ["sleep", "infinity"], "Init": False}
    spec = service_spec(TaskTemplate={"ContainerSpec": container})
    stored = service_spec(TaskTemplate={"ContainerSpec": {**container, "Init": None}})
    await api.post("/services/create", stored, 201)
    (before,) = backend.snapshot().services.values()
    tasks = set(backend.snapshot().tasks)
    await api.post("/services/web/update", spec, version=str(before.meta.version))
    assert set(backend.snapshot().tasks) == tasks


async def test_name_is_generated_when_its_key_is_missing(api: Caller) -> None:
    service_id = await create(api, {"TaskTemplate": service_spec()["TaskTemplate"]})
    assert (await api.get(f"/services/{service_id}"))["Spec"]["Name"] == f"service-{service_id[:8]}"


async def test_dry_run_rejects_a_name_in_use_and_a_port_without_ingress(api: Caller) -> None:
    await create(api, service_spec("first"))
    await api.refused("POST", "/services/create", 409, service_spec("FIRST"), dryRun="true")
    await api.delete("/networks/ingress", 204)
    published = _ports({"TargetPort": 80})
    assert "ingress" in await api.refused("POST", "/services/create", 400, published, dryRun="true")


async def test_rollback_of_update_settings_can_be_undone(api: Caller) -> None:
    await create(api, service_spec())
    await update(api, service_spec(UpdateConfig={"Parallelism": 3}))
    updated = (await api.get("/services/web"))["Spec"]
    for _ in range(2):
        await update(api, updated, rollback="previous")
    assert (await api.get("/services/web"))["Spec"] == updated


def _with_volume(source: str) -> dict[str, object]:
    return container(Mounts=[{"Type": "volume", "Source": source, "Target": "/data"}])


@pytest.mark.parametrize(
    ("spec", "parent", "expected"),
    [(_with_volume("data"), "db", True), (_with_volume("data"), "", False), (_task(), "db", False)],
)
async def test_dry_run_reports_that_only_a_derived_job_with_a_volume_stops_its_parent(
    api: Caller, spec: dict[str, object], parent: str, *, expected: bool
) -> None:
    labels = {JOB_OF_LABEL: parent} if parent else {}
    job = {**spec, "Labels": labels, "Mode": SERIAL_JOB}
    assert (await api.post("/services/create", job, dryRun="true"))["StopsParent"] is expected


async def test_spec_that_would_hide_bound_data_is_rejected(
    api: Caller, backend: MemoryBackend
) -> None:
    await create(api, _with_volume("data"))
    (node,) = backend.snapshot().nodes
    binding = VolumeBinding("data", "web", 1, node, "n1")
    await backend.commit([PutVolumeBinding(binding)])
    version = str((await api.get("/services/web"))["Version"]["Index"])
    renamed = _with_volume("new")
    message = await api.refused("POST", "/services/web/update", 400, renamed, version=version)
    assert "web.1 would start without its data" in message
    job = {**renamed, "Name": "job", "Labels": {JOB_OF_LABEL: "web"}, "Mode": SERIAL_JOB}
    assert "would not see the data" in await api.refused("POST", "/services/create", 400, job)
