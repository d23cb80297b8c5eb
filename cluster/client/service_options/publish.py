"""Parses `--publish` options into Engine API ports and the labels for their addresses (pure)."""

from collections.abc import Iterable, Mapping, Sequence

import click

from cluster.client.terminal.values import bound_ports
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.port_lists import numbers_text
from cluster.model.syntax.port_labels import (
    ADDRESS,
    FROM,
    HostBinding,
    labels_by_port,
    with_addresses,
    without_ports,
)

type Port = dict[str, object]


def read_publish(
    texts: Iterable[str], labels: Mapping[str, str]
) -> tuple[list[Port], dict[str, str]]:
    """Return the ports of `--publish` options, and a copy of `labels` with their addresses.

    A port that is given once for each of several addresses is returned once.

    Raises:
        click.UsageError: If an option is malformed, or the addresses conflict.
    """
    found = bound_ports(texts)
    ports: list[Port] = []
    seen: set[tuple[object, ...]] = set()
    for port, address in found:
        if not address or tuple(port.items()) not in seen:
            ports.append(port)
            seen.add(tuple(port.items()))
    try:
        return ports, with_addresses(labels, (_binding(*each) for each in found))
    except ValueError as error:
        raise click.UsageError(f"invalid port: {error}") from None


def updated_port_labels(
    labels: Mapping[str, str], kept: Sequence[JsonObject], added: Sequence[str]
) -> dict[str, str]:
    """Return a service's labels after `--publish-add` and `--publish-rm`.

    No restriction is lifted implicitly. A port that is added again without an address keeps its
    addresses. The labels of removed ports are removed only if no port is added, because the new
    port may be meant to replace them. The daemon then rejects the labels that are left over.

    Args:
        labels: The service's labels, with those of `--label-add`.
        kept: The ports that are neither removed nor replaced.
        added: The values of `--publish-add`.

    Raises:
        click.UsageError: If an option is malformed, or would change the address of another port.
    """
    numbers = {port.number("PublishedPort") for port in kept}
    try:
        return _rebound(labels, numbers, added) if added else _only_for(labels, numbers)
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _only_for(labels: Mapping[str, str], kept: set[int]) -> dict[str, str]:
    changed = dict(labels)
    for option in (ADDRESS, FROM):
        changed = without_ports(changed, labels_by_port(labels, option).keys() - kept, option)
    return changed


def _rebound(labels: Mapping[str, str], kept: set[int], added: Sequence[str]) -> dict[str, str]:
    _, bound = read_publish(added, {})
    numbers = {_binding(*each).published for each in bound_ports(added) if each[1]}
    old, new = labels_by_port(labels, ADDRESS), labels_by_port(bound, ADDRESS)
    for number in sorted(numbers & kept):
        if bound.get(new.get(number, "")) != labels.get(old.get(number, "")):
            raise click.UsageError(
                f"port {number} must have the same addresses for all protocols: add the port "
                "again for each of them"
            )
    return without_ports(labels, numbers, ADDRESS) | bound


def format_port(port: JsonObject) -> list[str]:
    """Format an item of `printed_ranges` for `service ls`, once for each of its addresses."""
    published, target = numbers_text(port, "PublishedPort"), numbers_text(port, "TargetPort")
    rest = f"{published}->{target}/{port.text('Protocol')}"
    note = " (restricted)" if port.texts("Sources") else ""
    hosts = [f"[{it}]" if ":" in it else it for it in port.texts("Addresses")] or ["*"]
    return [f"{host}:{rest}{note}" for host in hosts]


def _binding(port: Port, address: str) -> HostBinding:
    fields = JsonObject(port)
    return HostBinding(fields.text("Protocol"), fields.number("PublishedPort"), address)
