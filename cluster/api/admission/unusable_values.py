"""Rejects the values with which a task could not start or work (pure).

Invariant: a value that a service already has is accepted, so that a service which an earlier
release admitted can still be updated and scaled down.
"""

import posixpath
from collections.abc import Iterator

from cluster.model.container import ContainerOptions, NodeNetwork
from cluster.model.errors import InvalidArgumentError
from cluster.model.service import TaskSpec, file_paths

ARGUMENT_BYTES_MAX = 128 * 1024 - 1
"""The longest argument or `NAME=VALUE` that execve(2) takes: MAX_ARG_STRLEN with 4 KiB pages."""


def check_usable(spec: TaskSpec, current: TaskSpec | None = None) -> None:
    """Raise `InvalidArgumentError` for an unusable value that the `current` spec does not have."""
    known = set(() if current is None else _errors(current))
    if error := next((it for it in _errors(spec) if it not in known), ""):
        raise InvalidArgumentError(error)


def _errors(spec: TaskSpec) -> Iterator[str]:
    yield from _network_errors(spec.options)
    yield from _length_errors(spec)
    yield from _file_errors(spec)
    if spec.user.count(":") > 1:
        yield f"invalid user {spec.user!r}: expected USER or USER:GROUP"


def _network_errors(options: ContainerOptions) -> Iterator[str]:
    if options.network is NodeNetwork.HOST:
        for name, _ in options.sysctls:
            if name.startswith("net."):
                yield (
                    f"invalid sysctl {name!r}: a task on network host cannot change the host's "
                    "settings. Remove it, and set it on the nodes with sysctl(8)"
                )
        return
    for server in options.dns.servers:
        zone = server.partition("%")[2]
        if zone and not zone.isdecimal():
            yield f"invalid DNS server {server!r}: expected an address without an interface name"


def _length_errors(spec: TaskSpec) -> Iterator[str]:
    """Name each text that is too long, without its value, which may be secret."""
    check = () if spec.health is None else spec.health.test
    texts = [
        *(("argument of the command", it) for it in (*spec.entry_point, *spec.command)),
        *(("argument of the health check", it) for it in check),
        *((f"variable {name[:64]!r}", f"{name}={value}") for name, value in spec.environment),
    ]
    for subject, text in texts:
        if (size := len(text.encode())) > ARGUMENT_BYTES_MAX:
            yield (
                f"invalid {subject}: it has {size} bytes, but Linux allows {ARGUMENT_BYTES_MAX}. "
                "Put the value into a config or a secret"
            )


def _file_errors(spec: TaskSpec) -> Iterator[str]:
    names: dict[str, str] = {}
    for path, reference in file_paths(spec):
        if posixpath.basename(reference.target) in (".", ".."):
            yield f"invalid file target {reference.target!r}: expected the path of a file"
        elif path in names:
            first, second = sorted((names[path], reference.name))
            yield f"{first!r} and {second!r} have a conflicting target: {path!r}"
        names[path] = reference.name
