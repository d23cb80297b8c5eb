"""Names the `hivewire.port.*` labels, and derives them from host addresses (pure).

The Engine API's port object has no address field, so the CLI and Compose store the address of
`-p 10.0.0.5:8080:80` in a label. The daemon parses the labels in `access`. A label is for one
published port, or for a range such as `hivewire.port.49152-65535.address`.
"""

import re
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from itertools import groupby

PORT_LABEL = "hivewire.port"
ADDRESS, FROM = "address", "from"
"""The options of a port, which end the names of its labels."""
_RANGE_PORTS_MIN = 32
"""The number of consecutive ports from which a derived label is for a range."""
_NUMBER = "([1-9][0-9]{0,4})"
_NAME = re.compile(rf"{re.escape(PORT_LABEL)}\.{_NUMBER}(?:-{_NUMBER})?\.({ADDRESS}|{FROM})")
_EVERY_ADDRESS = frozenset({"0.0.0.0", "::"})  # noqa: S104  (nothing is bound here)


@dataclass(frozen=True, slots=True)
class HostBinding:
    """One port that the user has asked to publish, and the host address given with it."""

    protocol: str
    published: int
    """The published port, or 0 for a random one."""
    address: str = ""
    """An IP address or CIDR, or empty for all addresses. The daemon validates it."""


def port_label(port: int | str, option: str) -> str:
    """Return the name of the label that sets an option of a published port."""
    return f"{PORT_LABEL}.{port}.{option}"


def split_port_label(name: str) -> tuple[range, str] | None:
    """Return the published ports and the option that a label sets, or None for any other label."""
    if (found := _NAME.fullmatch(name)) is None:
        return None
    numbers = range(int(found[1]), int(found[2] or found[1]) + 1)
    return (numbers, found[3]) if numbers else None


def labels_by_port(labels: Iterable[str], option: str) -> dict[int, str]:
    """Return the name of the label that sets `option` for each port that has one.

    Raises:
        ValueError: If two labels set it for the same port.
    """
    found: dict[int, str] = {}
    for label in sorted(labels):
        parts = split_port_label(label)
        if parts is None or parts[1] != option:
            continue
        for number in parts[0]:
            if found.setdefault(number, label) != label:
                raise ValueError(
                    f"the labels {found[number]} and {label} both apply to port {number}: "
                    "remove one, or split the range"
                )
    return found


def without_ports(
    labels: Mapping[str, str], removed: Container[int], option: str
) -> dict[str, str]:
    """Return a copy of `labels` that no longer sets `option` for the `removed` ports.

    The other ports of a range keep their value.

    Raises:
        ValueError: If two labels set the option for the same port.
    """
    names = labels_by_port(labels, option)
    cut = {name for number, name in names.items() if number in removed}
    rest = {n: labels[name] for n, name in names.items() if name in cut and n not in removed}
    return {key: value for key, value in labels.items() if key not in cut} | _labels(rest, option)


def _labels(values: Mapping[int, str], option: str) -> dict[str, str]:
    """Return the labels that give each port its value, with one for each large range."""
    found: dict[str, str] = {}
    # Consecutive ports have the same difference between their number and their position.
    ports = enumerate(sorted(values))
    for (_, value), group in groupby(ports, lambda it: (it[1] - it[0], values[it[1]])):
        run = [str(number) for _, number in group]
        names = run if len(run) < _RANGE_PORTS_MIN else [f"{run[0]}-{run[-1]}"]
        found |= {port_label(name, option): value for name in names}
    return found


def split_short_port(text: str) -> tuple[str, str, str, str]:
    """Split `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]` into these four parts, unvalidated.

    An omitted part is empty. The address may be a CIDR, and loses its brackets.
    """
    before, _, last = text.rpartition(":")
    target, _, protocol = last.partition("/")
    address, _, published = before.rpartition(":")
    return without_brackets(address), published, target, protocol


def without_brackets(address: str) -> str:
    """Remove the brackets from `[2001:db8::5]` or `[2001:db8::]/64`."""
    return re.sub(r"^\[([^\]]+)\]", r"\1", address)


def with_addresses(labels: Mapping[str, str], bindings: Iterable[HostBinding]) -> dict[str, str]:
    """Return a copy of a service's labels, with those added that bind ports to their addresses.

    Raises:
        ValueError: If a random port has an address, if the protocols of one port number have
            different addresses, or if `labels` has other addresses for a port.
    """
    given = defaultdict[int, defaultdict[str, set[str]]](lambda: defaultdict(set))
    for binding in bindings:
        if binding.published:
            given[binding.published][binding.protocol].add(binding.address)
        elif binding.address:
            raise ValueError(
                f"a port at the address {binding.address} needs a published port number, because "
                "random ports are served at all addresses"
            )
    names = labels_by_port(labels, ADDRESS)
    added: dict[int, str] = {}
    for port, by_protocol in given.items():
        values = {_label_value(port, addresses) for addresses in by_protocol.values()}
        if len(values) > 1:
            raise ValueError(f"port {port} must have the same addresses for all protocols")
        value = values.pop()
        if value and port not in names:
            added[port] = value
        elif value and labels[names[port]] != value:
            raise ValueError(f"the address of port {port} conflicts with the label {names[port]}")
    return {**labels, **_labels(added, ADDRESS)}


def _label_value(port: int, addresses: set[str]) -> str:
    if "" in addresses and len(addresses) > 1:
        raise ValueError(f"port {port} is published both with and without an address")
    return "" if addresses >= _EVERY_ADDRESS else ",".join(sorted(addresses))
