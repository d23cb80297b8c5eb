"""Generates the Engine API support matrix from Docker's endpoint list and the route table.

`engine-api-v1.51.tsv` has the tag, method, path and summary of each operation in `api/swagger.yaml`
of the Moby project (Apache License 2.0). Any other route is described by the first line of its
handler's docstring.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from cluster.api.http.filters import VALUES_MAX
from cluster.api.http.request import (
    API_VERSION,
    API_VERSION_MIN,
    BODY_BYTES_MAX,
    HEADER_BYTES_MAX,
    REQUEST_LINE_BYTES_MAX,
)
from cluster.api.server import ROUTE_MODULES
from cluster.api.swarm.stack_trial import TRIAL_BYTES_MAX
from cluster.dispatch.requests import TARGET_BYTES_MAX
from docs.generate.markdown import escape, paragraph, table

_INTRODUCTION = f"""
# Engine API

The daemon serves versions {API_VERSION_MIN} to {API_VERSION} of the Docker Engine API, so the Docker CLI and the
Docker SDKs work with it. Every path is available with and without a version prefix.

```sh
sudo curl --unix-socket /run/hivewire/hivewire.sock http://localhost/v{API_VERSION}/services
```

For the formats of requests and responses, see
[Docker's API reference](https://docs.docker.com/reference/api/engine/version/v{API_VERSION}/). To
use the API over TCP, see [Remote access](../guides/remote-access.md). The tables list each endpoint
with one of these statuses:

- **Supported**: The endpoint is implemented. For individual fields, see
  [Differences from Docker Swarm](swarm-differences.md) and [Containers](containers.md).
- **Partial**: The endpoint is implemented with the limitation in its note.
- **Rejected**: The daemon responds with status 501 and an explanation.
"""  # noqa: E501  (the line is shorter after substitution)
_REQUESTS = f"""
## Requests

As in Docker, the case of JSON keys does not matter, and keys that Docker does not define are
ignored. hivewire also reports them in the response's `Warnings`. The same applies to Docker's
settings that have no effect here, such as `Isolation`. The swarm's `Raft` and `TaskDefaults`
settings have no effect either, and `docker info` warns about them.

| Part of a request | Limit |
|---|---|
| Path and query | {REQUEST_LINE_BYTES_MAX // 1024} KiB; {TARGET_BYTES_MAX // 1024} KiB if a worker forwards it to a manager |
| One header | {HEADER_BYTES_MAX // 1024} KiB |
| JSON body | {BODY_BYTES_MAX // 1024} KiB; {TRIAL_BYTES_MAX // 2**20} MiB for a stack's trial |
| Values of one filter | {VALUES_MAX} |
"""  # noqa: E501  (the line is shorter after substitution)
_EXTENSIONS = """
## hivewire endpoints

These endpoints are not part of Docker's API. Most of them serve a
[`hivewire` command](cli.md). For `/metrics`, see [Metrics](metrics.md).
"""
_INTERNAL_ENDPOINTS = """
## Internal endpoints

Nodes, the dashboard and `hivewire machine` use these endpoints. Do not call them from your own
programs.
"""
_BUILD = "Use `build:` in `hivewire stack deploy`, or build locally and use `docker load`."
_PLUGINS = "Use overlay networks and `local` volumes."
_REJECTED: Mapping[str, str] = {
    "GET /containers/{id}/changes": "Inspect files with `docker exec`.",
    "GET /containers/{id}/attach/ws": "Use `POST /containers/{id}/attach`.",
    "GET /containers/{id}/export": "Copy files with `docker cp`.",
    "POST /containers/{id}/pause": "Use `docker stop`.",
    "POST /containers/{id}/unpause": "Use `docker start`.",
    "POST /build": _BUILD,
    "POST /commit": _BUILD,
    "POST /session": _BUILD,
    "PUT /volumes/{name}": "Create a new volume.",
    "GET /plugins/privileges": _PLUGINS,
    "POST /plugins/pull": _PLUGINS,
    "POST /plugins/create": _PLUGINS,
    "DELETE /plugins/{name}": _PLUGINS,
    "POST /plugins/{name}/enable": _PLUGINS,
    "POST /plugins/{name}/disable": _PLUGINS,
    "POST /plugins/{name}/upgrade": _PLUGINS,
    "POST /plugins/{name}/push": _PLUGINS,
    "POST /plugins/{name}/set": _PLUGINS,
    "GET /images/search": "Search on the registry's website.",
}
"""The alternative to each endpoint that responds with status 501."""
_PARTIAL: Mapping[str, str] = {
    "POST /networks/{id}/connect": "Only standalone containers. Only aliases and addresses.",
    "POST /networks/{id}/disconnect": "Only standalone containers.",
    "GET /containers/json": "`size` has no effect.",
    "GET /containers/{id}/json": "`size` has no effect.",
    "POST /containers/create": "Unsupported options are rejected by name.",
    "GET /containers/{id}/top": "Only the arguments `-ef`.",
    "POST /containers/{id}/start": "Only standalone containers.",
    "POST /containers/{id}/restart": "A task of a service is replaced.",
    "POST /containers/{id}/rename": "Only standalone containers.",
    "POST /containers/{id}/update": "Only the restart policy of standalone containers.",
    "POST /containers/{id}/kill": "SIGSTOP is rejected.",
    "DELETE /containers/{id}": "Exited tasks of a service cannot be removed.",
    "HEAD /containers/{id}/archive": "Only for running containers.",
    "GET /containers/{id}/archive": "Only for running containers.",
    "PUT /containers/{id}/archive": "Only for running containers. Implies `noOverwriteDirNonDir`.",
    "POST /containers/{id}/exec": "`Privileged` is rejected.",
    "POST /build/prune": "Does nothing, because there is no build cache.",
    "POST /images/create": "Pulls one tag for the node's platform. No import.",
    "POST /images/load": "Only the node's platform. "
    "An archive cannot take the tag of another image.",
    "POST /auth": "No identity tokens.",
    "GET /system/df": "Reports images and volumes.",
    "POST /volumes/create": "Only the `local` driver.",
    "POST /networks/create": "Only overlay networks. IPv4 cannot be disabled.",
    "GET /plugins": "The list is always empty.",
    "GET /plugins/{name}/json": "No plugin is ever found.",
    "POST /swarm/init": "No external CA. Set a custom root CA afterward.",
    "POST /swarm/update": "No external CA.",
    "POST /secrets/create": "No secret drivers.",
}
"""The limitation of each endpoint that is partially supported."""
_INTERNAL: Mapping[str, str] = {
    "/hivewire/access-log": "Transfers an access log from a node to a manager.",
    "/hivewire/challenges": "Verifies the identity of a host that is being added.",
    "/hivewire/exports/": "Streams `stack export` and `volume export`, and records their time.",
    "/hivewire/probes/": "Runs the probes of a diagnosis in a task's network namespace.",
    "/hivewire/report": "Streams a node's statistics for the dashboard.",
    "/hivewire/restored-copies/": "Unpacks and installs a directory of `stack restore` on a node.",
    "/hivewire/task-logs": "Transfers task logs from a node to a manager.",
    "/hivewire/task-pauses/": "Pauses the tasks of a node that write to the data of an export.",
    "/hivewire/ui/": "Serves the dashboard, its event streams and its actions.",
    "/hivewire/volume-exports/": "Reads a volume on the source node of a move.",
    "/hivewire/volume-images": "Prepares a service's image on the target node of a move.",
    "/hivewire/volume-snapshots/": "Copies a volume for a move or an export, while it is written.",
    "/hivewire/volume-staging/": "Writes a volume on the target node of a move.",
}
"""The purpose of the internal endpoints, by path prefix."""


class EndpointSupport(StrEnum):
    """The extent to which the daemon implements an endpoint."""

    SUPPORTED = "Supported"
    PARTIAL = "Partial"
    REJECTED = "Rejected"


@dataclass(frozen=True, slots=True)
class DockerEndpoint:
    """An endpoint of Docker's API, with its status in hivewire."""

    tag: str
    name: str
    """The method and the path, separated by a space."""
    summary: str
    support: EndpointSupport


def blocks() -> Iterator[str]:
    """Yield the blocks of the page.

    Raises:
        ValueError: If a route has no description, or a description has no route.
    """
    endpoints = list(docker_endpoints())
    notes = {**_PARTIAL, **_REJECTED}
    public = {
        name: summary
        for name, summary in _routes().items()
        if not name.partition(" ")[2].startswith(tuple(_INTERNAL))
    }
    dockers = {_pattern(it.name) for it in endpoints}
    own = {name: summary for name, summary in public.items() if _pattern(name) not in dockers}
    undescribed = {name for name, summary in own.items() if not summary}
    if wrong := undescribed | ({_pattern(it) for it in notes} - {_pattern(it) for it in public}):
        raise ValueError(f"routes and their descriptions do not match: {sorted(wrong)}")
    counts = Counter(it.support for it in endpoints)
    totals = ", ".join(f"{counts[it]} {it.lower()}" for it in EndpointSupport)
    yield _INTRODUCTION
    yield paragraph(f"Version {API_VERSION} has {len(endpoints)} endpoints: {totals}.")
    for tag in dict.fromkeys(it.tag for it in endpoints):
        yield f"## {tag} endpoints"
        yield table(
            ("Endpoint", "Summary", "Status", "Notes"),
            (
                (f"`{it.name}`", escape(it.summary), it.support, notes.get(it.name, ""))
                for it in endpoints
                if it.tag == tag
            ),
        )
    yield _REQUESTS
    yield _EXTENSIONS
    by_path = sorted(own, key=lambda name: name.split()[::-1])
    yield table(("Endpoint", "Description"), ((f"`{name}`", own[name]) for name in by_path))
    yield _INTERNAL_ENDPOINTS
    yield table(("Path prefix", "Purpose"), ((f"`{it}`", text) for it, text in _INTERNAL.items()))


def docker_endpoints() -> Iterator[DockerEndpoint]:
    """Yield every endpoint of the supported API version, in the order of Docker's reference.

    Raises:
        ValueError: If an endpoint has no route.
    """
    routes = {_pattern(name) for name in _routes()}
    source = Path(__file__).with_name(f"engine-api-v{API_VERSION}.tsv")
    for line in source.read_text(encoding="utf-8").splitlines():
        tag, method, path, summary = line.split("\t")
        name = f"{method} {path}"
        if _pattern(name) not in routes:
            raise ValueError(f"endpoint {name} has no route: serve it, or respond with 501")
        if name in _REJECTED:
            support = EndpointSupport.REJECTED
        else:
            support = EndpointSupport.PARTIAL if name in _PARTIAL else EndpointSupport.SUPPORTED
        yield DockerEndpoint(tag, name, summary, support)


def _routes() -> dict[str, str]:
    """Return the first line of each handler's docstring, by the route's method and path."""
    return {
        f"{method} {path.replace(':.+', '')}": (handler.__doc__ or "").partition("\n")[0]
        for module in ROUTE_MODULES
        for method, path, handler in module.routes.declared
    }


def _pattern(name: str) -> str:
    """Remove the names of path parameters, which differ between Docker and hivewire."""
    return re.sub(r"\{\w+\}", "{}", name)
