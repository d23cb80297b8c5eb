"""The README of an import: the differences, and the steps with this Swarm's values (pure).

The new cluster gets other ports than the Swarm if both share machines. That is all it needs:
the kernel tells VXLAN devices apart by UDP port and VNI together, and overlay subnets exist only in
the tasks' namespaces, so VNIs and subnets may be equal.
"""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Iterator, Sequence
from itertools import count

from cluster.api.docker_json.fields import Fields
from cluster.migration.review import ImportNote
from cluster.migration.script import repeated, used_secrets
from cluster.migration.source import SourceSwarm
from cluster.model.units import exact_duration

_CONTROL_PORT = 12377
_GOSSIP_PORT = 17946
_DATA_PATH_PORT = 14789
"""Swarm's ports plus 10000. Their neighbours belong to etcd, encrypted networks and VXLAN-GPE."""

_TEXT = """\
# From Docker Swarm to hivewire

## Change these in the stack files first
{blocking}

## Differences
{differences}

A service that belonged to no stack gets a stack's prefix; its old name still resolves in DNS.
Not imported: containers of `docker run`, images that are in no registry, the settings in
daemon.json, the history of tasks, and the specs that `service rollback` returns to.
Ids, join tokens, certificates, VNIs, virtual IPs and the addresses of tasks are new.

## 1. Create the cluster
{where}

| node | role | address | options of `hivewire daemon` |
|---|---|---|---|
{nodes}

With the package, set these options in `/etc/hivewire/config.toml` (keys are the flag names),
and run `systemctl restart hivewire`. Unset DOCKER_HOST if it names the Swarm.
On the first manager:

    hivewire swarm init {init}

On each other node, with the token of `hivewire swarm join-token manager` (or `worker`) as input:

    hivewire swarm join {join}

Then run `hivewire doctor` on each node. It prints the command that opens Docker's firewall.

## 2. Write the secrets' data to secrets/
Docker's API does not return it. Each command reads one, on a node that runs the service.
Delete the files after step 4.

{secrets}

## 3. Copy the volumes
As root on each node that has volume NAME, while its service is stopped in the Swarm:

    from=$(docker volume inspect --format '{{{{.Mountpoint}}}}' NAME) &&
    hivewire volume create NAME &&
    to=$(hivewire volume inspect --format '{{{{.Mountpoint}}}}' NAME) &&
    cp -aT "$from" "$to"

The sources of bind mounts must exist on the nodes.

## 4. Deploy
On a manager, after `docker login` if images are private (the nodes get that login):

    ./apply.sh            # or one stack at a time: ./apply.sh STACK
    hivewire service ls
"""
_ALONE = """\
These commands use Swarm's ports. For machines on which the Swarm still runs, import again with
`--side-by-side`."""
_SIDE_BY_SIDE = """\
These commands leave the Swarm's ports to it. Open between the nodes: {control}/tcp, {gossip}/tcp
and udp, {data}/udp, and 7947/udp. With its own data path port, the cluster may have the same VNIs
and subnets as the Swarm. Services of the two reach each other by published ports only.
A port that both publish stays the Swarm's; hivewire takes it five seconds after its release."""


def write_guide(source: SourceSwarm, notes: Sequence[ImportNote], *, is_side_by_side: bool) -> str:
    """Return the README as Markdown. Raises Invalid: a value has the wrong type."""
    init = ["--advertise-addr", "ADDRESS", *_settings(source.swarm)]
    data = source.swarm.integer("DataPathPort") or 4789
    where, join, daemon = _ALONE, "--token - MANAGER:2377", list[str]()
    if is_side_by_side:
        taken = {n.fields("ManagerStatus").text("Addr").rpartition(":")[2] for n in source.nodes}
        control = next(port for port in count(_CONTROL_PORT) if str(port) not in taken)
        data = _DATA_PATH_PORT + (data == _DATA_PATH_PORT)
        where = _SIDE_BY_SIDE.format(control=control, gossip=_GOSSIP_PORT, data=data)
        init += ["--listen-addr", f"0.0.0.0:{control}"]
        join = f"--listen-addr 0.0.0.0:{control} --token - MANAGER:{control}"
        daemon = ["--gossip-port", str(_GOSSIP_PORT)]
    return _TEXT.format(
        blocking=_list([note for note in notes if note.is_blocking]),
        differences=_list([note for note in notes if not note.is_blocking]),
        where=where,
        nodes="\n".join(sorted(_node(node, daemon) for node in source.nodes)),
        init=shlex.join([*init, "--data-path-port", str(data)]),
        join=join,
        secrets="\n".join(_secrets(source)) or "This Swarm has none.",
    )


def _list(notes: Sequence[ImportNote]) -> str:
    return "\n".join(f"- {note.subject}: {note.text}" for note in notes) or "None."


def _settings(swarm: Fields) -> Iterator[str]:
    """Yield the options of `swarm init` that repeat the Swarm's settings."""
    spec = swarm.fields("Spec")
    for pool in swarm.texts("DefaultAddrPool"):
        yield from ("--default-addr-pool", pool)
    history = spec.fields("Orchestration").integer("TaskHistoryRetentionLimit", 5, minimum=-(2**63))
    heartbeat = exact_duration(spec.fields("Dispatcher").integer("HeartbeatPeriod"))
    expiry = exact_duration(spec.fields("CAConfig").integer("NodeCertExpiry"))
    for option, value, default in (
        ("--default-addr-pool-mask-length", str(swarm.integer("SubnetSize") or 24), "24"),
        ("--task-history-limit", str(history), "5"),
        ("--dispatcher-heartbeat", heartbeat, "5s"),
        (
            "--cert-expiry",
            expiry,
            "2160h",
        ),
    ):
        if value not in (default, "0s"):
            yield from (option, value)
    if spec.fields("EncryptionConfig").flag("AutoLockManagers"):
        yield "--autolock"


def _node(node: Fields, daemon: Sequence[str]) -> str:
    description = node.fields("Description")
    labels = repeated("--label", description.fields("Engine").text_map("Labels"))
    return (
        f"| {description.text('Hostname')} | {node.fields('Spec').text('Role')} "
        f"| {node.fields('Status').text('Addr')} | {shlex.join([*daemon, *labels])} |"
    )


def _secrets(source: SourceSwarm) -> Iterator[str]:
    used = used_secrets(source)
    for name in sorted(source.secrets):
        if name not in used:
            yield f"    # secrets/{name} is optional: no service uses it"
            continue
        service, file = used[name]
        label = shlex.quote(f"label=com.docker.swarm.service.name={service}")
        path = shlex.quote(posixpath.join("/run/secrets", file))
        container = f'"$(docker ps -q -f {label} | head -1)"'
        yield f"    docker exec -u 0 {container} cat {path} > secrets/{name}"
