"""The limits that a user's input can reach, each with a function that builds an input of any size.

`tests/unit/test_limits.py` tries the cheap ones, and `tests/system/limits` the others.
`bench/limits.py` measures how their cost grows.
"""

import base64
import json
import resource
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path

import psutil

from cluster.api.admission.capacity import PORT_ENTRIES_MAX, RANGE_BACKENDS_MAX
from cluster.api.admission.unusable_values import ARGUMENT_BYTES_MAX
from cluster.client.compose import interpolation, project, reader
from cluster.client.compose.stack import translate
from cluster.client.compose.tree import ComposeError
from cluster.client.errors import CliError
from cluster.client.stack.loading import load_project
from cluster.client.stack.project_files import read_project_file
from cluster.control.admission import AUX_ADDRESSES_MAX, SUBNETS_MAX
from cluster.control.ipam.allocator import DYNAMIC_PORTS
from cluster.control.standalone.containers import CONTAINERS_MAX, NODE_PORTS_MAX
from cluster.endpoint_records.records import ALIASES_MAX
from cluster.formats.engine_api.node_network import RESOLVERS_MAX
from cluster.formats.engine_api.service_spec import REPLICAS_MAX
from cluster.formats.pki.certificates import new_request
from cluster.formats.user_file import FILE_BYTES_MAX
from cluster.model import labels
from cluster.model.cluster import USERS_MAX
from cluster.model.secret_config import CONFIG_BYTES_MAX, SECRET_BYTES_MAX
from cluster.model.stack.names import NAME_LENGTH_MAX
from cluster.model.standalone import CONTAINER_PORTS_MAX
from cluster.model.syntax.devices import DEVICES_MAX
from tests.fakes.backend import MemoryBackend
from tests.unit.api.caller import service_spec, serving

MEMORY_BYTES_MAX = 512 * 2**20
"""The address space that a trial may add to its process."""

type Request = tuple[str, object]
type Requests = list[Request]
"""Requests that are sent in order, until one fails."""
type Files = dict[str, str | int]
"""The files of a project. A number stands for a sparse file of that size."""


@dataclass(frozen=True)
class Trial:
    """A limit, and the text that its error must have."""

    limit: int
    build: Callable[[int], Request | Requests | Files]
    error: str
    beyond: int = 0
    """The size that is far beyond the limit. By default, that is 100 times the limit."""
    is_expensive: bool = False


def service(container=None, task=None, **changes) -> Request:
    spec = service_spec(**changes)
    spec["TaskTemplate"]["ContainerSpec"] |= container or {}
    spec["TaskTemplate"] |= task or {}
    return "/services/create", spec


def replicas(count: int) -> dict:
    return {"Replicated": {"Replicas": count}}


def ports(numbers, shift: int = 0) -> dict:
    found = [{"Protocol": "udp", "PublishedPort": it, "TargetPort": it - shift} for it in numbers]
    return {"Ports": found}


def listed(label: str, items, **changes) -> Request:
    return service(Labels={label: ",".join(items)}, task=ON_NETWORK, **changes)


def addresses(count: int) -> list[str]:
    return [f"10.20.{it // 100}.{it % 100 * 2 + 2}" for it in range(count)]


def network(*subnets: dict) -> Request:
    return "/networks/create", {"Name": "n", "Driver": "overlay", "IPAM": {"Config": subnets}}


def file_object(kind: str, size: int) -> Request:
    return f"/{kind}/create", {"Name": "f", "Data": base64.b64encode(bytes(size)).decode()}


def container(port_count: int = 0) -> Request:
    bindings = {f"{1000 + it}/udp": [{"HostPort": ""}] for it in range(port_count)}
    body = {"Image": "host", "Cmd": ["true"], "HostConfig": {"PortBindings": bindings}}
    return "/containers/create", body


def users(count: int) -> Requests:
    user = {"Role": "admin", "Expiry": 10**12, "CSR": new_request().csr.decode()}
    return [("/hivewire/users/create", {**user, "Name": f"u{it}"}) for it in range(count)]


def hostnames(count: int) -> Request:
    names = ",".join(f"h{it}.example.com" for it in range(count))
    options = {"hivewire.https.port": "80", "hivewire.https.tls": "passthrough"}
    return service(Labels={"hivewire.https": names, **options})


def compose(web=None, **top) -> Files:
    return {"compose.yaml": json.dumps({"services": {"web": {"image": "a", **(web or {})}}, **top})}


def project_file(kind: str, size: int) -> Files:
    return compose({kind: ["f"]}, **{kind: {"f": {"file": "dump"}}}) | {"dump": size}


def doubling(chars: int) -> Files:
    """Return a project whose variables add nearly `chars` characters, a power of two."""
    lines = (f"V{n + 1}=$V{n}$V{n}\n" for n in range(chars.bit_length() - 2))
    return compose() | {".env": "V0=x\n" + "".join(lines)}


def includes(count: int) -> Files:
    parts = {f"{n}.yaml": f"services: {{s{n}: {{image: a}}}}" for n in range(count)}
    return compose(include=list(parts)) | parts


def include_chain(depth: int) -> Files:
    parts = {f"{n}.yaml": f"include: [{n + 1}.yaml]" for n in range(1, depth)}
    return compose(include=["1.yaml"]) | parts | {f"{depth}.yaml": "services: {b: {image: a}}"}


ON_NETWORK = {"Networks": [{"Target": "app"}]}
ONE_PORT = ports([8080])
TRIALS = {
    "replicas": Trial(
        REPLICAS_MAX,
        lambda n: ("/services/create?dryRun=1", service_spec(Mode=replicas(n))),
        "10000",
    ),
    "replicas on a /24": Trial(
        252, lambda n: service(task=ON_NETWORK, Mode=replicas(n)), "network has 253", beyond=3000
    ),
    "name": Trial(NAME_LENGTH_MAX, lambda n: service(name="a" * n), "63"),
    "aliases": Trial(
        ALIASES_MAX,
        lambda n: service(
            task={"Networks": [{"Target": "app", "Aliases": [f"a{i}" for i in range(n)]}]}
        ),
        "64",
    ),
    "DNS servers": Trial(
        RESOLVERS_MAX, lambda n: service({"DNSConfig": {"Nameservers": addresses(n)}}), "3"
    ),
    "allowed names": Trial(
        labels.ALLOWED_NAMES_MAX,
        lambda n: listed("hivewire.allow", map("s{}".format, range(n))),
        "100",
    ),
    "hostnames": Trial(labels.HOSTNAMES_MAX, hostnames, "1 to 100"),
    "devices": Trial(
        DEVICES_MAX,
        lambda n: listed("hivewire.devices", map("/dev/video{}".format, range(n))),
        "64",
    ),
    "bytes of an argument": Trial(
        ARGUMENT_BYTES_MAX, lambda n: service({"Args": ["x" * n]}), "131071", beyond=3_000_000
    ),
    "containers": Trial(
        CONTAINERS_MAX, lambda n: [container()] * n, "limit of 100 containers", is_expensive=True
    ),
    "ports of a container": Trial(CONTAINER_PORTS_MAX, container, "at most 500", beyond=5000),
    "ports of all containers": Trial(
        NODE_PORTS_MAX, lambda n: [container(200)] * (n // 200), "at most 2000", is_expensive=True
    ),
    "users": Trial(USERS_MAX, users, "limit of 256 users", is_expensive=True),
    "bytes of variables": Trial(
        600_000,
        lambda n: service({"Env": [f"V{i:06}={'x' * 89}" for i in range(n // 100)]}),
        "variables",
        beyond=3_000_000,
    ),
    "single ports": Trial(
        PORT_ENTRIES_MAX,
        lambda n: service(EndpointSpec=ports(range(10_000, 10_000 + 2 * n, 2))),
        "the limit is 5000",
        beyond=27_000,
        is_expensive=True,
    ),
    "shifted ports": Trial(
        PORT_ENTRIES_MAX,
        lambda n: service(EndpointSpec=ports(range(10_000, 10_000 + n), shift=1)),
        "the limit is 5000",
        beyond=50_000,
        is_expensive=True,
    ),
    "ports of a range with 8 replicas": Trial(
        RANGE_BACKENDS_MAX // 8,
        lambda n: service(EndpointSpec=ports(range(65_536 - n, 65_536)), Mode=replicas(8)),
        "mode=host",
        beyond=55_000,
        is_expensive=True,
    ),
    "ports without a number": Trial(
        len(DYNAMIC_PORTS),
        lambda n: service(EndpointSpec={"Ports": [{"TargetPort": it + 1} for it in range(n)]}),
        "only 2768",
        beyond=5000,
        is_expensive=True,
    ),
    "addresses of a port": Trial(
        labels.PORT_ADDRESSES_MAX,
        lambda n: listed("hivewire.port.8080.address", addresses(n), EndpointSpec=ONE_PORT),
        "4",
    ),
    "sources of a port": Trial(
        labels.PORT_SOURCES_MAX,
        lambda n: listed("hivewire.port.8080.from", addresses(n), EndpointSpec=ONE_PORT),
        "32",
    ),
    "subnets": Trial(
        SUBNETS_MAX,
        lambda n: network(*({"Subnet": f"10.{20 + i // 256}.{i % 256}.0/24"} for i in range(n))),
        "16",
    ),
    "auxiliary addresses": Trial(
        AUX_ADDRESSES_MAX,
        lambda n: network(
            {"Subnet": "10.20.0.0/16", "AuxiliaryAddresses": {it: it for it in addresses(n)}}
        ),
        "256",
    ),
    "secret": Trial(
        SECRET_BYTES_MAX - 1, lambda n: file_object("secrets", n), "512000", beyond=3_000_000
    ),
    "config": Trial(
        CONFIG_BYTES_MAX - 1, lambda n: file_object("configs", n), "1024000", beyond=3_000_000
    ),
    "secret of a project": Trial(
        SECRET_BYTES_MAX - 1, lambda n: project_file("secrets", n), "500 KiB", beyond=2**36
    ),
    "config of a project": Trial(
        CONFIG_BYTES_MAX - 1, lambda n: project_file("configs", n), "1000 KiB", beyond=2**36
    ),
    "bytes of .env": Trial(
        FILE_BYTES_MAX,
        lambda n: compose() | {".env": n if n > FILE_BYTES_MAX else f"A={'x' * 97}\n" * (n // 100)},
        "at most 16777216 bytes",
        beyond=2**36,
        is_expensive=True,
    ),
    "doubling variables": Trial(
        interpolation.EXPANSION_CHARS_MAX, doubling, "variables expand to more", beyond=2**60
    ),
    "nested defaults": Trial(
        interpolation.DEPTH_MAX, lambda n: compose({"user": "${A:-" * n + "1" + "}" * n}), "16"
    ),
    "values of a Compose file": Trial(
        reader.NODES_MAX - 20,
        lambda n: compose(**{"x-values": [1] * n}),
        "100000",
        beyond=2_000_000,
        is_expensive=True,
    ),
    "included projects": Trial(
        project.INCLUDES_MAX, includes, "2000", beyond=20_000, is_expensive=True
    ),
    "nested includes": Trial(project.INCLUDE_DEPTH_MAX, include_chain, "16", beyond=200),
}


@contextmanager
def memory_cap() -> Generator[None]:
    """Make allocations beyond `MEMORY_BYTES_MAX` fail during the block."""
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    used = psutil.Process().memory_info().vms
    resource.setrlimit(resource.RLIMIT_AS, (used + MEMORY_BYTES_MAX, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))


async def attempt(given: Request | Requests | Files, directory: Path) -> str:
    """Send requests to a new manager, or load a project. Return the error, or "" if none."""
    if isinstance(given, dict):
        return _load(given, directory)
    async with serving(MemoryBackend()) as api:
        await api.post("/swarm/init", {})
        await api.post("/networks/create", {"Name": "app", "Driver": "overlay"}, 201)
        for path, body in given if isinstance(given, list) else [given]:
            data, headers = BytesIO(json.dumps(body).encode()), {"Content-Type": "application/json"}
            async with api.client.post(path, data=data, headers=headers) as response:
                assert response.status < 500
                if not response.ok:
                    return (await response.json())["message"]
    return ""


def _load(files: Files, directory: Path) -> str:
    directory.mkdir()
    for name, content in files.items():
        with (directory / name).open("w") as file:
            file.truncate(content) if isinstance(content, int) else file.write(content)

    def read(path: str, size: int = FILE_BYTES_MAX) -> bytes:
        return read_project_file(str(directory), (), path, size)

    try:
        loaded = load_project([str(directory / "compose.yaml")], (), ())
        translate(loaded, "s", read, read_within=lambda size, path: read(path, size))
    except (CliError, ComposeError) as error:
        return str(error).replace(str(directory), "")
    return ""


async def check(trial: Trial, directory: Path) -> str:
    """Assert that the limit is accepted and far more is rejected, and return that error."""
    below, beyond = trial.build(trial.limit), trial.build(trial.beyond or 100 * trial.limit)
    with memory_cap():
        assert await attempt(below, directory / "below") == ""
        error = await attempt(beyond, directory / "beyond")
    assert trial.error in error
    assert len(error) < 500
    return error
