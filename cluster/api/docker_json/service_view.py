"""Renders services and their task specs in Docker's JSON (pure)."""

from collections.abc import Sequence

from cluster.api.docker_json.job_status import job_status_view
from cluster.control.progress.convergence import Convergence
from cluster.control.progress.replicas import ReplicaCounts
from cluster.formats.engine_api.container_spec import options_view, references_view
from cluster.formats.engine_api.fields import Json, as_object
from cluster.formats.engine_api.generic_resources import generic_resources_view
from cluster.formats.engine_api.health import health_check_view
from cluster.formats.engine_api.mounts import mount_view
from cluster.formats.engine_api.node_network import NODE_NETWORK_IDS, dns_options_view
from cluster.formats.engine_api.service_defaults import replace_network_targets
from cluster.formats.engine_api.service_spec import stored_json
from cluster.formats.engine_api.updates import update_config_view, update_status_view
from cluster.formats.engine_api.values import nanoseconds, timestamp
from cluster.model.access import AccessPolicy, access_policy, service_names
from cluster.model.generic_resources import GenericResource
from cluster.model.https.acme_certificate import AcmeCertificate
from cluster.model.ids import Meta, NetworkId
from cluster.model.local_image import ImageCopies, digest_of
from cluster.model.node import node_name
from cluster.model.problems import Problem
from cluster.model.secret_config import FileKind
from cluster.model.service import (
    EndpointMode,
    PortSpec,
    Resources,
    RestartPolicy,
    Service,
    ServiceSpec,
    TaskSpec,
    each_port,
)
from cluster.state.https import acme_certificates
from cluster.state.local_images import copies_wanted, live_copies, local_specs
from cluster.state.sites import peers_of, serving_problem
from cluster.state.snapshot import Snapshot
from dataplane.access import shortened


def meta_view(meta: Meta) -> Json:
    """Return the `Version`, `CreatedAt` and `UpdatedAt` fields of a cluster object."""
    return {
        "Version": {"Index": meta.version},
        "CreatedAt": timestamp(meta.created_at),
        "UpdatedAt": timestamp(meta.updated_at),
    }


def problems_view(problems: Sequence[Problem]) -> Json:
    """Return the extension field `Problems` of a node or service, or nothing if it has none."""
    views = [
        {
            "Kind": p.kind,
            "Severity": p.severity,
            "Subject": p.subject,
            "Cause": p.cause,
            "Remedy": p.remedy,
            "Reason": p.reason,
        }
        for p in problems
    ]
    return {"Problems": views} if views else {}


def service_view(
    service: Service, snapshot: Snapshot, now: float, *, insert_defaults: bool = False
) -> Json:
    """Return a service as the response to `GET /services/{id}`.

    Args:
        service: The service to render.
        snapshot: The cluster state.
        now: Unix time in seconds.
        insert_defaults: Fill in default values that the client omitted from the spec.
    """
    view: Json = {
        "ID": service.id,
        **meta_view(service.meta),
        "Spec": spec_view(service.spec, insert_defaults=insert_defaults),
    }
    if service.previous_spec is not None:
        view["PreviousSpec"] = spec_view(service.previous_spec)
    view["Endpoint"] = _endpoint(service, snapshot)
    if certificates := acme_certificates(service.spec.https, snapshot, now):
        hostnames = [_certificate(it, now) for it in certificates]
        view["Certificate"] = {**hostnames[0], "Hostnames": hostnames}
    if problem := serving_problem(service, snapshot):
        view["HttpsError"] = problem
    if service.spec.https is not None:
        view["HttpsPeers"] = peers_of(service.spec.https, snapshot)
    if service.spec.is_restricted:
        view["AccessPolicy"] = _access_policy(service.spec, snapshot)
    if images := dict.fromkeys(spec.image for spec in local_specs(service)):
        view["ImageCopies"] = [_image_copies(image, snapshot) for image in images]
    if service.spec.mode.is_job:
        view["JobStatus"] = job_status_view(service, snapshot, now)
    if service.update_status is not None:
        view["UpdateStatus"] = update_status_view(service.update_status)
    return view


def _image_copies(image: str, snapshot: Snapshot) -> Json:
    """Return the nodes that have a verified copy of a local image, and those that should."""
    live = live_copies(snapshot, digest_of(image))
    assigned = snapshot.image_copies.get(digest_of(image), ImageCopies(image)).assigned
    names = {it: node_name(snapshot.nodes[it]) for it in assigned if it in snapshot.nodes}
    return {
        "Image": image,
        "Nodes": sorted(name for node, name in names.items() if node in live),
        "Pending": sorted(name for node, name in names.items() if node not in live),
        "Wanted": copies_wanted(snapshot),
    }


def _access_policy(spec: ServiceSpec, snapshot: Snapshot) -> Json:
    """Return the services and guests that a service's `hivewire.allow` label admits now."""
    names = service_names(snapshot.services.values())
    policy = access_policy(spec, names) or AccessPolicy()
    return {
        "Services": [name for name in policy.services if name in names],
        "Attachments": list(policy.guests),
    }


def _certificate(certificate: AcmeCertificate, now: float) -> Json:
    """Return the state of one hostname's ACME certificate."""
    view: Json = {"Hostname": certificate.name, "State": certificate.state(now).value}
    if certificate.credential:
        view["ExpiresAt"] = timestamp(certificate.expires_at)
    if certificate.error:
        view["Error"] = certificate.error
    if certificate.cleanup_error:
        view["CleanupError"] = certificate.cleanup_error
    if certificate.error and certificate.next_attempt_at > now:
        view["RetryAt"] = timestamp(certificate.next_attempt_at)
    return view


def spec_view(spec: ServiceSpec, *, insert_defaults: bool = False) -> Json:
    """Return a service spec as Swarm would store it, optionally with all default values."""
    view = stored_json(spec)
    replace_network_targets(view, lambda text: NODE_NETWORK_IDS.get(text, text))
    if not insert_defaults:
        return view
    task = as_object(view.get("TaskTemplate")) or {}
    container = as_object(task.get("ContainerSpec")) or {}
    view["TaskTemplate"] = {
        **task,
        "ContainerSpec": {
            "StopGracePeriod": nanoseconds(spec.task.stop_grace_s),
            **container,
        },
        "RestartPolicy": _restart(spec.task.restart),
    }
    view["UpdateConfig"] = update_config_view(spec.update)
    view["RollbackConfig"] = update_config_view(spec.rollback)
    return view


def task_spec_view(spec: TaskSpec) -> Json:
    """Return a task spec as Docker's `TaskSpec` object, omitting empty optional fields."""
    container: Json = {"Image": spec.image}
    optional: Json = {
        "Labels": spec.labels,
        "Command": list(spec.entry_point),
        "Args": list(spec.command),
        "Hostname": spec.hostname,
        "Env": [f"{name}={value}" for name, value in spec.environment],
        "Dir": spec.working_directory,
        "User": spec.user,
        "Hosts": [f"{address} {name}" for address, name in spec.hosts],
        "StopSignal": spec.stop_signal,
        "Secrets": references_view(FileKind.SECRET, spec.secrets),
        "Configs": references_view(FileKind.CONFIG, spec.configs),
        "Healthcheck": health_check_view(spec.health),
        "Mounts": list(map(mount_view, spec.mounts)),
        "DNSConfig": dns_options_view(spec.options.dns),
    }
    container.update({key: value for key, value in optional.items() if value})
    container.update(options_view(spec.options))
    if spec.is_init_declined:
        container["Init"] = False
    container["StopGracePeriod"] = nanoseconds(spec.stop_grace_s)
    view: Json = {
        "ContainerSpec": container,
        "Resources": {
            "Limits": _resources(spec.limits),
            "Reservations": _resources(spec.reservations)
            | generic_resources_view(GenericResource(*it) for it in spec.generic_reservations),
        },
        "RestartPolicy": _restart(spec.restart),
        "Placement": _placement(spec),
    }
    networks: list[Json] = [
        {"Target": a.target, **({"Aliases": list(a.aliases)} if a.aliases else {})}
        for a in spec.networks
    ]
    if spec.options.network is not None:
        networks.append({"Target": spec.options.network})
    if networks:
        view["Networks"] = networks
    view["ForceUpdate"] = spec.force_update
    return view


def port_view(port: PortSpec) -> Json:
    """Return a published port as an item of Docker's `Ports` list."""
    view: Json = {"Name": port.name} if port.name else {}
    view |= {"Protocol": port.protocol, "TargetPort": port.target_port}
    if port.published_port:
        view["PublishedPort"] = port.published_port
    view["PublishMode"] = port.mode.value
    return view


def access_view(port: PortSpec) -> Json:
    """Return the keys that hivewire adds to a restricted port in `Endpoint.Ports`."""
    lists = {"Addresses": port.access.addresses, "Sources": port.access.sources}
    return {key: shortened(cidrs) for key, cidrs in lists.items() if cidrs}


def _placement(spec: TaskSpec) -> Json:
    view: Json = {}
    if spec.placement.constraints:
        view["Constraints"] = list(spec.placement.constraints)
    if spec.placement.spread_over:
        view["Preferences"] = [
            {"Spread": {"SpreadDescriptor": over}} for over in spec.placement.spread_over
        ]
    if spec.placement.replicas_max_per_node:
        view["MaxReplicas"] = spec.placement.replicas_max_per_node
    if spec.placement.platforms:
        view["Platforms"] = [
            {"Architecture": p.architecture, "OS": p.os} for p in spec.placement.platforms
        ]
    return view


def _restart(policy: RestartPolicy) -> Json:
    view: Json = {
        "Condition": policy.condition.value,
        "Delay": nanoseconds(policy.delay_s),
        "MaxAttempts": policy.attempts_max,
    }
    if policy.window_s:
        view["Window"] = nanoseconds(policy.window_s)
    return view


def _resources(resources: Resources) -> Json:
    view: Json = {}
    if resources.nano_cpus:
        view["NanoCPUs"] = resources.nano_cpus
    if resources.memory_bytes:
        view["MemoryBytes"] = resources.memory_bytes
    if resources.pids:
        view["Pids"] = resources.pids
    return view


def _endpoint(service: Service, snapshot: Snapshot) -> Json:
    endpoint = service.endpoint
    if endpoint is None:
        return {"Spec": {}}
    spec: Json = {"Mode": service.spec.endpoint_mode.value}
    if service.spec.ports:
        spec["Ports"] = [port_view(p) for p in each_port(service.spec.ports)]
    view: Json = {"Spec": spec}
    if endpoint.ports:
        view["Ports"] = [port_view(p) | access_view(p) for p in each_port(endpoint.ports)]
    if endpoint.virtual_addresses and service.spec.endpoint_mode is EndpointMode.VIP:
        view["VirtualIPs"] = [
            {"NetworkID": vip.network, "Addr": with_prefix(vip.address, vip.network, snapshot)}
            for vip in endpoint.virtual_addresses
        ] + [
            {"NetworkID": vip.network, "Addr": str(address6)}
            for vip in endpoint.virtual_addresses
            if (network := snapshot.networks.get(vip.network))
            and (address6 := network.address6(vip.address))
        ]
    return view


def with_prefix(address: str, network_id: NetworkId, snapshot: Snapshot) -> str:
    """Return an address in CIDR notation, such as `10.0.1.2/24`.

    Args:
        address: An IP address in the network. It is returned unchanged if the subnet is unknown.
        network_id: The network whose prefix length is appended.
        snapshot: The cluster state.
    """
    network = snapshot.networks.get(network_id)
    if network is None or not network.subnet:
        return address
    return f"{address}/{network.subnet_of(address).subnet.partition('/')[2]}"


def service_status_view(service: Service, counts: ReplicaCounts) -> Json:
    """Return Docker's `ServiceStatus`, with two more keys for a service with `hivewire.ready`."""
    view: Json = {
        "RunningTasks": counts.running,
        "DesiredTasks": counts.desired,
        "CompletedTasks": counts.completed,
    }
    if service.spec.settings.ready_command:
        view |= {"ReadyTasks": counts.ready, "StaleReadyTasks": counts.stale}
    return view


def progress_view(progress: Convergence) -> Json:
    """Return the extension field `Progress` of a service, without its `Tasks`."""
    return {
        "Working": progress.working,
        "Started": progress.started,
        "Desired": progress.desired,
        "Stopping": progress.stopping,
        "Slots": list(progress.slots),
        "FailedTask": progress.failed_task or "",
        "HasVacantSlot": progress.has_vacant_slot,
    }
