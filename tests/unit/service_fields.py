"""Every service field, and how to set it through the API, the CLI, Compose and `hivewire import`.

`test_service_fields.py` runs this table, and fails if a field of `ServiceSpec` has no row. Each row
changes a minimal service named `st_web`. The network `net`, the config `page` and the secrets
`key`, `site` and `ca` exist; `id of NAME` stands for their IDs.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

SECOND_NS = 10**9
PRIVATE_IMAGE = "127.0.0.1:1/app:1"
"""The user has a login for this image's registry."""
Json = dict[str, object]


@dataclass(frozen=True, slots=True)
class Unsupported:
    """Marks a field that a translator cannot express."""

    reason: str


@dataclass(frozen=True, slots=True)
class Reported:
    """Marks a field that the import cannot preserve, but lists among the differences."""

    text: str
    """Part of the reported difference."""


@dataclass(frozen=True, slots=True)
class Row:
    """Values for some service fields, and the input that produces them in each translator."""

    fields: Mapping[str, object]
    """Expected non-default values by path in `ServiceSpec`; None resets a field of the base."""
    api: Json | Unsupported
    """Values by dotted path in the body of `POST /services/create`."""
    cli: str | Unsupported
    """Options of `hivewire service create`, optionally followed by `-- IMAGE COMMAND`."""
    compose: str | Unsupported
    """Keys of the service in a Compose file, in YAML flow style."""
    imported: Reported | Unsupported | None = None
    """None if `hivewire import` preserves the fields of the service that `api` creates."""
    volumes: str = field(default="{}", kw_only=True)
    """The top-level `volumes` of the Compose file."""


def container(**keys: object) -> Json:
    """Return API values for keys of `ContainerSpec`."""
    return {f"TaskTemplate.ContainerSpec.{key}": value for key, value in keys.items()}


def task(**keys: object) -> Json:
    """Return API values for keys of `TaskTemplate`."""
    return {f"TaskTemplate.{key}": value for key, value in keys.items()}


def under(prefix: str, /, **values: object) -> Json:
    """Return expected values for fields below `prefix`."""
    return {f"{prefix}.{name}": value for name, value in values.items()}


def option(name: str, value: object, api: Json, flags: str, compose: str) -> Row:
    """Return the row of a field of `ContainerOptions`; some of them require a container image."""
    return Row(
        {"task.image": "nginx:1", f"task.options.{name}": value},
        container(Image="nginx:1", **api),
        f"{flags} -- nginx:1 sleep",
        f"image: 'nginx:1', {compose}",
    )


def labeled(labels: dict[str, str], fields: Json) -> Row:
    """Return the row of fields that are set by service labels."""
    cli = " ".join(f"--label {key}={value}" for key, value in labels.items())
    return Row(
        {"labels": labels, **fields}, {"Labels": labels}, cli, f"deploy: {{labels: {labels}}}"
    )


def file_reference(kind: str, name: str) -> Row:
    """Return the row of a reference to a secret or config."""
    file = {"Name": "/etc/f", "UID": "1", "GID": "2", "Mode": 0o400}
    reference = {"File": file, f"{kind.title()}ID": f"id of {name}", f"{kind.title()}Name": name}
    return Row(
        under(
            f"task.{kind}s",
            id=f"id of {name}",
            name=name,
            target="/etc/f",
            uid=1,
            gid=2,
            mode=0o400,
        ),
        container(**{f"{kind.title()}s": [reference]}),
        f"--{kind} source={name},target=/etc/f,uid=1,gid=2,mode=0400",
        f"{kind}s: [{{source: {name}, target: /etc/f, uid: '1', gid: '2', mode: 0400}}]",
    )


BASE: Json = {
    "name": "st_web", "task.image": "host", "task.command": ("sleep",),
    "task.options.network": "bridge",
}  # fmt: skip
"""The non-default fields of the minimal service."""
BASE_REQUEST: Json = {
    "Name": "st_web",
    "Labels": {},
    "TaskTemplate": {
        "ContainerSpec": {"Image": "host", "Args": ["sleep"]},
        "Networks": [{"Target": "bridge"}],
    },
}
"""The body of `POST /services/create` for the minimal service."""
DERIVED = {
    "docker": "holds the request body itself, so that clients read back what they sent",
    "ports.count": "set by the manager, which joins the ports of a large range",
    "task.is_init_declined": "records that `Init` was false, which is also its default",
    "task.is_image_local": "set by the manager, if the image was loaded",
    "task.networks.address": "set only by `--ip` of a standalone container",
    "task.networks.address6": "set only by `--ip6` of a standalone container",
}
"""Fields that have no row, with the reason."""

_VOLUME = under("task.mounts", kind="volume", source="data", target="/d")
_SHARED_LABELS = {"hivewire.shared-volumes": "true"}
_BIND = under("task.mounts", kind="bind", source="/srv", target="/d")
_NO_SUBPATH = Unsupported("the API rejects VolumeOptions.Subpath as not supported")
_NOT_IN_DOCKER = Unsupported("Docker has a process limit, but no process reservation")
_PORT_LABELS = {"hivewire.port.8080.address": "10.0.0.5", "hivewire.port.8080.from": "192.0.2.0/24"}
_ACCESS_LABELS = {"hivewire.allow": "API", "hivewire.anti-spoofing": "false"}
_SCHEDULE = {
    "hivewire.schedule": "@daily",
    "hivewire.schedule.timezone": "Asia/Tokyo",
    "hivewire.schedule.missed": "skip",
}
_HTTPS = {"hivewire.https": "a.test", "hivewire.https.port": "80"}
_HTTPS_OPTIONS = {
    "hivewire.https.tls": "site", "hivewire.https.client-ca": "ca",
    "hivewire.https.backend-protocol": "bytes",
    "hivewire.https.proxy-protocol": "2", "hivewire.https.balancers": "10.0.0.0/8",
    "hivewire.https.trusted-proxies": "192.0.2.0/24",
}  # fmt: skip
_ROUTING_OPTIONS = {
    f"hivewire.https.{key}": value
    for key, value in {
        "strip-prefix": "true", "http2": "true", "sticky": "cookie", "compress": "true",
        "hsts": "1m", "redirect": "b.test", "rate-limit": "5/m", "log": "true", "revision": "2",
    }.items()
}  # fmt: skip
_UPDATE = {
    "Parallelism": 2, "Delay": 3 * SECOND_NS, "Monitor": 4 * SECOND_NS, "MaxFailureRatio": 0.5,
    "FailureAction": "continue", "Order": "start-first",
}  # fmt: skip
_UPDATE_FLAGS = (
    "{0}-parallelism 2 {0}-delay 3s {0}-monitor 4s {0}-max-failure-ratio 0.5 "
    "{0}-failure-action continue {0}-order start-first"
)
_UPDATE_YAML = (
    "{parallelism: 2, delay: 3s, monitor: 4s, max_failure_ratio: 0.5, failure_action: continue, "
    "order: start-first}"
)
_UPDATE_FIELDS: Json = {
    "parallelism": 2, "delay_s": 3, "monitor_s": 4, "failure_ratio_max": 0.5,
    "failure_action": "continue", "order": "start-first",
}  # fmt: skip

ROWS = [
    Row(BASE, {}, "", ""),
    # The process
    Row(
        {"task.image": "/srv/root", "task.command": ("echo", "$A b")},
        container(Image="/srv/root", Args=["echo", "$A b"]),
        "-- /srv/root echo '$A b'",
        "image: /srv/root, command: [echo, $$A b]",
    ),
    Row(
        {"task.image": PRIVATE_IMAGE, "task.registry_auth": "me"},
        container(Image=PRIVATE_IMAGE),
        f"--with-registry-auth -- {PRIVATE_IMAGE} sleep",
        f"image: '{PRIVATE_IMAGE}'",
    ),
    Row(
        {"task.entry_point": ("env",)},
        container(Command=["env"]),
        "--entrypoint env",
        "entrypoint: env",
    ),
    Row(
        under("task", environment=(("A", "1"),), working_directory="/srv", hostname="h", user="1"),
        container(Env=["A=1"], Dir="/srv", Hostname="h", User="1"),
        "--env A=1 --workdir /srv --hostname h --user 1",
        "environment: [A=1], working_dir: /srv, hostname: h, user: '1'",
    ),
    Row(
        under("task", labels={"a": "b"}, hosts=(("192.0.2.1", "db"),)),
        container(Labels={"a": "b"}, Hosts=["192.0.2.1 db"]),
        "--container-label a=b --host db:192.0.2.1",
        "labels: {a: b}, extra_hosts: ['db:192.0.2.1']",
    ),
    Row(
        under("task", stop_signal="SIGINT", stop_grace_s=90),
        container(StopSignal="SIGINT", StopGracePeriod=90 * SECOND_NS),
        "--stop-signal SIGINT --stop-grace-period 1m30s",
        "stop_signal: SIGINT, stop_grace_period: 1m30s",
    ),
    Row(
        under("task.health", test=("CMD-SHELL", "true"), interval_s=1, timeout_s=2, retries=3)
        | under("task.health", start_period_s=4, start_interval_s=5),
        container(
            Healthcheck={"Test": ["CMD-SHELL", "true"], "Interval": SECOND_NS, "Retries": 3}
            | {"Timeout": 2 * SECOND_NS, "StartPeriod": 4 * SECOND_NS}
            | {"StartInterval": 5 * SECOND_NS}
        ),
        "--health-cmd true --health-interval 1s --health-timeout 2s --health-retries 3 "
        "--health-start-period 4s --health-start-interval 5s",
        "healthcheck: {test: 'true', interval: 1s, timeout: 2s, retries: 3, start_period: 4s, "
        "start_interval: 5s}",
    ),
    Row(
        under(
            "task.log_driver",
            name="local",
            bytes_max=2_000_000,
            options=(("max-file", "2"), ("max-size", "1m")),
        ),
        task(LogDriver={"Name": "local", "Options": {"max-size": "1m", "max-file": "2"}}),
        "--log-driver local --log-opt max-size=1m --log-opt max-file=2",
        "logging: {driver: local, options: {max-size: 1m, max-file: '2'}}",
    ),
    Row(
        {"task.force_update": 1},
        task(ForceUpdate=1),
        Unsupported("only `service update --force` increments this counter"),
        Unsupported("the Compose specification has no such key"),
        Unsupported("the counter has no effect on a new service"),
    ),
    # Container options
    option("groups", ("audio",), {"Groups": ["audio"]}, "--group audio", "group_add: [audio]"),
    option(
        "capabilities_added",
        ("CAP_BPF",),
        {"CapabilityAdd": ["CAP_BPF"]},
        "--cap-add bpf",
        "cap_add: [BPF]",
    ),
    option(
        "capabilities_dropped",
        ("ALL",),
        {"CapabilityDrop": ["ALL"]},
        "--cap-drop ALL",
        "cap_drop: [ALL]",
    ),
    option(
        "sysctls",
        (("net.a", "1"),),
        {"Sysctls": {"net.a": "1"}},
        "--sysctl net.a=1",
        "sysctls: [net.a=1]",
    ),
    option("has_init", True, {"Init": True}, "--init", "init: true"),
    option("is_read_only", True, {"ReadOnly": True}, "--read-only", "read_only: true"),
    option("has_tty", True, {"TTY": True}, "--tty", "tty: true"),
    option(
        "oom_score_adjustment", -5, {"OomScoreAdj": -5}, "--oom-score-adj -5", "oom_score_adj: -5"
    ),
    Row(
        under("task.options", is_stdin_open=True, has_no_new_privileges=True),
        container(OpenStdin=True, Privileges={"NoNewPrivileges": True}),
        Unsupported("`docker service create` has no flags for these either"),
        "stdin_open: true, security_opt: [no-new-privileges]",
    ),
    Row(
        {"task.image": "nginx:1", **under("task.options.ulimits", name="nofile", soft=1, hard=2)},
        container(Image="nginx:1", Ulimits=[{"Name": "nofile", "Soft": 1, "Hard": 2}]),
        "--ulimit nofile=1:2 -- nginx:1 sleep",
        "image: 'nginx:1', ulimits: {nofile: {soft: 1, hard: 2}}",
    ),
    Row(
        under("task.options.dns", servers=("192.0.2.1",), search=("lan",), options=("rotate",)),
        container(
            DNSConfig={"Nameservers": ["192.0.2.1"], "Search": ["lan"], "Options": ["rotate"]}
        ),
        "--dns 192.0.2.1 --dns-search lan --dns-option rotate",
        "dns: 192.0.2.1, dns_search: lan, dns_opt: [rotate]",
    ),
    # Mounts, secrets and configs
    Row(
        _VOLUME | under("task.mounts", is_read_only=True, is_not_copied=True),
        container(
            Mounts=[
                {
                    "Type": "volume",
                    "Source": "data",
                    "Target": "/d",
                    "ReadOnly": True,
                    "VolumeOptions": {"NoCopy": True},
                }
            ]
        ),
        "--mount source=data,target=/d,readonly=True,volume-nocopy",
        "volumes: ['data:/d:ro,nocopy']",
        volumes="{data: {name: data}}",
    ),
    Row(
        _VOLUME
        | under("task.mounts", driver="local", labels=(("a", "b"),))
        | under("task.mounts", driver_options=(("device", "tmpfs"), ("type", "tmpfs"))),
        container(
            Mounts=[
                {
                    "Type": "volume",
                    "Source": "data",
                    "Target": "/d",
                    "VolumeOptions": {
                        "Labels": {"a": "b"},
                        "DriverConfig": {
                            "Name": "local",
                            "Options": {"device": "tmpfs", "type": "tmpfs"},
                        },
                    },
                }
            ]
        ),
        "--mount src=data,dst=/d,volume-label=a=b,volume-driver=local,volume-opt=device=tmpfs,"
        "volume-opt=type=tmpfs",
        "volumes: ['data:/d']",
        volumes="{data: {name: data, labels: {a: b}, driver: local, "
        "driver_opts: {device: tmpfs, type: tmpfs}}}",
    ),
    Row(
        under("task.mounts", kind="volume", target="/d", labels=(("a", "b"),)),
        container(
            Mounts=[{"Type": "volume", "Target": "/d", "VolumeOptions": {"Labels": {"a": "b"}}}]
        ),
        "--mount target=/d,volume-label=a=b",
        "volumes: [{type: volume, target: /d, volume: {labels: {a: b}}}]",
    ),
    Row({"task.mounts.subpath": "a"}, _NO_SUBPATH, _NO_SUBPATH, _NO_SUBPATH, _NO_SUBPATH),
    Row(
        _BIND | {"task.mounts.propagation": "rslave"},
        container(
            Mounts=[
                {
                    "Type": "bind",
                    "Source": "/srv",
                    "Target": "/d",
                    "BindOptions": {"Propagation": "rslave"},
                }
            ]
        ),
        "--mount type=bind,source=/srv,target=/d,bind-propagation=rslave",
        "volumes: ['/srv:/d:rslave']",
    ),
    Row(
        _BIND | under("task.mounts", is_recursive=False, creates_source=True),
        container(
            Mounts=[
                {
                    "Type": "bind",
                    "Source": "/srv",
                    "Target": "/d",
                    "BindOptions": {"NonRecursive": True, "CreateMountpoint": True},
                }
            ]
        ),
        "--mount type=bind,source=/srv,target=/d,bind-recursive=disabled,bind-create-src",
        "volumes: [{type: bind, source: /srv, target: /d, "
        "bind: {recursive: disabled, create_host_path: true}}]",
    ),
    Row(
        under("task.mounts", kind="tmpfs", target="/d", size_bytes=2**20),
        container(Mounts=[{"Type": "tmpfs", "Target": "/d", "TmpfsOptions": {"SizeBytes": 2**20}}]),
        "--mount type=tmpfs,target=/d,tmpfs-size=1m",
        "tmpfs: '/d:size=1m'",
    ),
    Row(
        under("task.mounts", kind="tmpfs", target="/d", mode=0o700),
        container(Mounts=[{"Type": "tmpfs", "Target": "/d", "TmpfsOptions": {"Mode": 0o700}}]),
        "--mount type=tmpfs,target=/d,tmpfs-mode=700",
        "tmpfs: '/d:mode=700'",
    ),
    Row(
        under("task.mounts", kind="tmpfs", target="/d", is_executable=True),
        container(
            Mounts=[{"Type": "tmpfs", "Target": "/d", "TmpfsOptions": {"Options": [["exec"]]}}]
        ),
        Unsupported("Docker's `--mount` has no such key"),
        "tmpfs: '/d:exec'",
        imported=Reported("Options"),
    ),
    *(
        Row(
            under("task.mounts", kind="tmpfs", target="/d", **{key: 70}),
            container(
                Mounts=[
                    {"Type": "tmpfs", "Target": "/d", "TmpfsOptions": {"Options": [[key, "70"]]}}
                ]
            ),
            Unsupported("Docker's `--mount` has no such key"),
            f"tmpfs: '/d:{key}=70'",
            imported=Reported("Options"),
        )
        for key in ("uid", "gid")
    ),
    file_reference("secret", "key"),
    file_reference("config", "page"),
    # Scheduling
    Row(
        under("task.limits", nano_cpus=1_500_000_000, memory_bytes=2**30, pids=9)
        | under("task.reservations", nano_cpus=1_000_000, memory_bytes=2**23),
        {
            "TaskTemplate.Resources.Limits": {
                "NanoCPUs": 1_500_000_000,
                "MemoryBytes": 2**30,
                "Pids": 9,
            },
            "TaskTemplate.Resources.Reservations": {"NanoCPUs": 1_000_000, "MemoryBytes": 2**23},
        },
        "--limit-cpu 1.5 --limit-memory 1g --limit-pids 9 --reserve-cpu 0.001 --reserve-memory 8m",
        "deploy: {resources: {limits: {cpus: 1.5, memory: 1g, pids: 9}, "
        "reservations: {cpus: 0.001, memory: 8m}}}",
    ),
    Row(
        {"task.generic_reservations": (("gpu", 2),)},
        {
            "TaskTemplate.Resources.Reservations.GenericResources": [
                {"DiscreteResourceSpec": {"Kind": "gpu", "Value": 2}}
            ]
        },
        "--generic-resource gpu=2",
        "deploy: {resources: {reservations: {generic_resources: "
        "[{discrete_resource_spec: {kind: gpu, value: 2}}]}}}",
    ),
    Row(
        {"task.reservations.pids": 9},
        _NOT_IN_DOCKER,
        _NOT_IN_DOCKER,
        _NOT_IN_DOCKER,
        _NOT_IN_DOCKER,
    ),
    Row(
        under("task.restart", condition="none", delay_s=0, attempts_max=3, window_s=60),
        task(
            RestartPolicy={
                "Condition": "none",
                "Delay": 0,
                "MaxAttempts": 3,
                "Window": 60 * SECOND_NS,
            }
        ),
        "--restart-condition none --restart-delay 0s --restart-max-attempts 3 --restart-window 1m",
        "deploy: {restart_policy: {condition: none, delay: 0s, max_attempts: 3, window: 1m}}",
    ),
    Row(
        under("task.placement", constraints=("node.role==manager",), replicas_max_per_node=2)
        | {"task.placement.spread_over": ("node.labels.zone",)},
        task(
            Placement={
                "Constraints": ["node.role==manager"],
                "MaxReplicas": 2,
                "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}],
            }
        ),
        "--constraint node.role==manager --replicas-max-per-node 2 "
        "--placement-pref spread=node.labels.zone",
        "deploy: {placement: {constraints: [node.role==manager], max_replicas_per_node: 2, "
        "preferences: [{spread: node.labels.zone}]}}",
    ),
    Row(
        under("task.placement.platforms", os="linux", architecture="arm64"),
        task(Placement={"Platforms": [{"OS": "linux", "Architecture": "arm64"}]}),
        Unsupported("the CLI reads the platforms from the image's registry"),
        Unsupported("`stack deploy` reads the platforms from the image's registry"),
        Unsupported("`stack deploy` reads the platforms from the image's registry"),
    ),
    # Mode and updates
    Row({"replicas": 0}, {"Mode.Replicated.Replicas": 0}, "--replicas 0", "deploy: {replicas: 0}"),
    Row({"mode": "global"}, {"Mode.Global": {}}, "--mode global", "deploy: {mode: global}"),
    Row(
        {
            "mode": "replicated-job",
            "replicas": 3,
            "concurrency_max": 3,
            **under("task.restart", condition="on-failure", attempts_max=12),
        },
        {"Mode.ReplicatedJob": {"TotalCompletions": 3, "MaxConcurrent": 3}},
        "--mode replicated-job --replicas 3",
        "deploy: {mode: replicated-job, replicas: 3}",
    ),
    Row(
        {
            "concurrency_max": 2,
            "mode": "replicated-job",
            "replicas": 3,
            **under("task.restart", condition="on-failure", attempts_max=12),
        },
        {"Mode.ReplicatedJob": {"TotalCompletions": 3, "MaxConcurrent": 2}},
        "--mode replicated-job --replicas 3 --max-concurrent 2",
        Unsupported("`replicas` sets both the completions and the concurrency, as in Docker"),
        Reported("MaxConcurrent: 2 -> 3"),
    ),
    Row(
        {"labels": _SCHEDULE, "mode": "replicated-job", "task.restart.condition": "none"}
        | under("settings", schedule="0 0 * * *", schedule_timezone="Asia/Tokyo")
        | under("settings", skips_missed_runs=True),
        {"Labels": _SCHEDULE, "Mode.ReplicatedJob": {}},
        "--mode replicated-job " + " ".join(f"-l {key}={it}" for key, it in _SCHEDULE.items()),
        f"deploy: {{mode: replicated-job, labels: {_SCHEDULE}}}",
    ),
    Row(
        under("update", delay_s=3, order="start-first"),
        {"UpdateConfig": {"Parallelism": 1, "Delay": 3 * SECOND_NS, "Order": "start-first"}},
        "--update-delay 3s --update-order start-first",
        "deploy: {update_config: {delay: 3s, order: start-first}}",
    ),
    Row(
        {"update.parallelism": 0},
        {"UpdateConfig.Parallelism": 0},
        "--update-parallelism 0",
        "deploy: {update_config: {parallelism: 0}}",
    ),
    Row(
        under("update", **_UPDATE_FIELDS),
        {"UpdateConfig": _UPDATE},
        _UPDATE_FLAGS.format("--update"),
        f"deploy: {{update_config: {_UPDATE_YAML}}}",
    ),
    Row(
        under("rollback", **_UPDATE_FIELDS),
        {"RollbackConfig": _UPDATE},
        _UPDATE_FLAGS.format("--rollback"),
        f"deploy: {{rollback_config: {_UPDATE_YAML}}}",
    ),
    # Networking
    Row(
        under("task.networks", target="id of net", aliases=("www", "web"))
        | {"task.options.network": None},
        task(Networks=[{"Target": "net", "Aliases": ["www", "web"]}]),
        "--network name=net,alias=www,alias=web",
        "networks: {net: {aliases: [www]}}",
    ),
    Row(
        {"task.options.network": "host"},
        task(Networks=[{"Target": "host"}]),
        "--network host",
        "networks: [host]",
    ),
    Row(
        {"endpoint_mode": "dnsrr"}
        | under("ports", protocol="udp", target_port=53, published_port=5353, mode="host"),
        {
            "EndpointSpec.Mode": "dnsrr",
            "EndpointSpec.Ports": [
                {"Protocol": "udp", "TargetPort": 53, "PublishedPort": 5353, "PublishMode": "host"}
            ],
        },
        "--endpoint-mode dnsrr --publish target=53,published=5353,protocol=udp,mode=host",
        "deploy: {endpoint_mode: dnsrr}, "
        "ports: [{target: 53, published: 5353, protocol: udp, mode: host}]",
    ),
    Row(
        under("ports", name="http", protocol="tcp", target_port=80, published_port=8080),
        {"EndpointSpec.Ports": [{"Name": "http", "TargetPort": 80, "PublishedPort": 8080}]},
        Unsupported("`docker service create --publish` has no key for the name either"),
        "ports: [{name: http, target: 80, published: 8080}]",
        Reported("8080 ingress http -> 8080 ingress"),  # Docker's client rejects the key `name`
    ),
    Row(
        {"labels": _PORT_LABELS}
        | under("ports", protocol="tcp", target_port=80, published_port=8080)
        | under("ports.access", addresses=("10.0.0.5/32",), sources=("192.0.2.0/24",)),
        {"Labels": _PORT_LABELS, "EndpointSpec.Ports": [{"TargetPort": 80, "PublishedPort": 8080}]},
        "--publish 10.0.0.5:8080:80 --label hivewire.port.8080.from=192.0.2.0/24",
        "ports: ['10.0.0.5:8080:80'], deploy: {labels: {hivewire.port.8080.from: 192.0.2.0/24}}",
    ),
    labeled(
        _HTTPS | {"hivewire.https.challenge": "dns"},
        under("https", names=("a.test",), port=80, is_automatic=True, uses_dns_challenge=True),
    ),
    labeled(
        _HTTPS | {"hivewire.https.from": "192.0.2.0/24"},
        under("https", names=("a.test",), port=80, is_automatic=True, sources=("192.0.2.0/24",)),
    ),
    labeled(
        {"hivewire.allow-link-local": "true", "hivewire.node-bound": "false"}
        | {"hivewire.at-most-one": "true", "hivewire.replacement-delay": "1s"}
        | {"hivewire.drain-timeout": "2s", "hivewire.stop-delay": "3s"},
        under("settings", allows_link_local=True, node_bound=False, at_most_one=True)
        | under("settings", replacement_delay_s=1, drain_timeout_s=2, stop_delay_s=3),
    ),
    labeled({"hivewire.egress": "a.test:443"}, under("settings", egress=("a.test:443",))),
    labeled({"hivewire.near-volumes": "a,b"}, under("settings", near_volumes=("a", "b"))),
    labeled({"hivewire.shared-paths": "/a,/b"}, under("settings", shared_paths=("/a", "/b"))),
    Row(
        _VOLUME | {"labels": _SHARED_LABELS, "settings.shares_volumes": True},
        {"Labels": _SHARED_LABELS}
        | container(Mounts=[{"Type": "volume", "Source": "data", "Target": "/d"}]),
        "--mount source=data,target=/d --label hivewire.shared-volumes=true",
        f"volumes: ['data:/d'], deploy: {{labels: {_SHARED_LABELS}}}",
        volumes="{data: {name: data}}",
    ),
    Row(
        {"labels": {"hivewire.job-of": "st_db"}, "settings.job_of": "st_db"}
        | under("task.restart", condition="on-failure", attempts_max=12)
        | {"mode": "replicated-job"},
        {"Labels": {"hivewire.job-of": "st_db"}, "Mode.ReplicatedJob": {}},
        "--mode replicated-job --label hivewire.job-of=st_db",
        "deploy: {mode: replicated-job, labels: {hivewire.job-of: st_db}}",
    ),
    Row(
        {"labels": {"hivewire.attached": "true"}, "settings.is_attached": True}
        | under("task.restart", condition="on-failure", attempts_max=12)
        | {"mode": "replicated-job"},
        {"Labels": {"hivewire.attached": "true"}, "Mode.ReplicatedJob": {}},
        "--mode replicated-job --label hivewire.attached=true",
        "deploy: {mode: replicated-job, labels: {hivewire.attached: 'true'}}",
    ),
    labeled(
        {"hivewire.devices": "/dev/a:/dev/b:r"},
        under("task.options.devices", source="/dev/a", target="/dev/b", permissions="r"),
    ),
    labeled({"hivewire.allow-socketcall": "true"}, under("settings", allows_socketcall=True)),
    labeled(
        _HTTPS | {"hivewire.balance": "local"},
        under("https", names=("a.test",), port=80, is_automatic=True)
        | under("settings.traffic", balance="local"),
    ),
    labeled(
        _HTTPS | {"hivewire.ready": "/check"},
        under("https", names=("a.test",), port=80, is_automatic=True)
        | under("settings", ready_command=("/bin/sh", "-c", "/check")),
    ),
    Row(
        {"labels": _ACCESS_LABELS, "task.options.network": None}
        | under("task.networks", target="id of net", aliases=("web",))
        | under("settings", allowed_names=("api",), anti_spoofing=False),
        {"Labels": _ACCESS_LABELS} | task(Networks=[{"Target": "net", "Aliases": ["web"]}]),
        "--network name=net,alias=web -l hivewire.allow=API -l hivewire.anti-spoofing=false",
        f"networks: [net], deploy: {{labels: {_ACCESS_LABELS}}}",
    ),
    labeled(_HTTPS, under("https", names=("a.test",), port=80, is_automatic=True)),
    labeled(
        _HTTPS | {"hivewire.https.peer": "client"},
        under("https", names=("a.test",), port=80, is_automatic=True, peer="client"),
    ),
    labeled(
        _HTTPS | _HTTPS_OPTIONS,
        under("https", secret="site", client_ca="ca", backend_protocol="bytes", proxy_protocol=2)  # noqa: S106
        | under("https", names=("a.test",), port=80, balancers=("10.0.0.0/8",))
        | under("https", trusted_proxies=("192.0.2.0/24",)),
    ),
    labeled(
        _HTTPS | {"hivewire.https": "a.test/api"} | _ROUTING_OPTIONS,
        under("https", names=("a.test", "b.test"), port=80, is_automatic=True)
        | under("https.routing", offers_http2=True, hsts_s=60, revision=2)
        | under("https.routing.locations", hostname="a.test", prefix="/api")
        | under("https.routing.redirects", source="b.test", target="a.test")
        | under("https.routing.options", strips_prefix=True, has_cookie=True)
        | under("https.routing.options", is_compressed=True, is_logged=True)
        | under("https.routing.options.rate_limit", requests=5, period_s=60),
    ),
]
