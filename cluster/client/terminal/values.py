"""Parses option values: durations, sizes, addresses, ports and `key=value` pairs (pure)."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

import click

from cluster.model.syntax.host_port import PORT_MAX, split_host_port
from cluster.model.syntax.port_labels import split_short_port, without_brackets
from cluster.model.syntax.units import parse_duration_ns, parse_nano_cpus, parse_size_bytes


def duration_ns(text: str) -> int:
    """Convert an option such as `1m30s` to nanoseconds, or raise `click.BadParameter`."""
    return _parse_option(parse_duration_ns, text)


def size_bytes(text: str) -> int:
    """Convert an option such as `64M` to bytes, or raise `click.BadParameter`."""
    return _parse_option(parse_size_bytes, text)


def nano_cpus(text: str) -> int:
    """Convert an option such as `0.5` to billionths of a CPU, or raise `click.BadParameter`."""
    return _parse_option(parse_nano_cpus, text)


def boolean(text: str) -> bool:
    """Parse a boolean like Go's `strconv.ParseBool`, or raise `click.BadParameter`."""
    if text.lower() not in ("1", "t", "true", "0", "f", "false"):
        raise click.BadParameter(f"invalid boolean {text!r}: expected true or false")
    return text.lower() in ("1", "t", "true")


def _parse_option(parse: Callable[[str], int], text: str) -> int:
    try:
        return parse(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def host_and_port(text: str) -> tuple[str, int]:
    """Parse `HOST:PORT` or `[IPV6]:PORT` into (host, port).

    Raises:
        click.BadParameter: If the text is malformed or the port is out of range.
    """
    with suppress(ValueError):
        host, port = split_host_port(text)
        if host:
            return host, port
    raise click.BadParameter(
        f"invalid address {text!r}: expected HOST:PORT, such as 127.0.0.1:9323 or [::1]:9323"
    )


def key_values(texts: Iterable[str]) -> dict[str, str]:
    """Parse `key=value` strings into a dict. A key without `=` gets an empty value."""
    return {key: value for key, _, value in (text.partition("=") for text in texts)}


def filters(texts: Sequence[str]) -> dict[str, list[str]]:
    """Parse `--filter key=value` options into Engine API filters, with a list of values per key.

    Raises:
        click.UsageError: If a filter has no `=`.
    """
    filters: dict[str, list[str]] = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not equals:
            raise click.UsageError(f"invalid filter {text!r}: expected KEY=VALUE")
        filters.setdefault(key.strip(), []).append(value.strip())
    return filters


def bound_ports(texts: Iterable[str]) -> list[tuple[dict[str, object], str]]:
    """Parse `--publish` options into Engine API port objects, each with its host address or "".

    The short syntax is `[[address:]published:]target[/protocol]`, with single ports or ranges of
    equal length. The long syntax is
    `published=8080,target=80,protocol=tcp,mode=ingress,address=10.0.0.5`.

    Raises:
        click.UsageError: If an option is malformed.
    """
    return [port for text in texts for port in _ports(text)]


def _ports(text: str) -> list[tuple[dict[str, object], str]]:
    if "=" in text:
        return [_long_port(text)]
    address, published, target, protocol = split_short_port(text)
    if not address and text.count(":") > 1:  # typically an unset variable
        raise click.UsageError(f"invalid port {text!r}: the host address is empty")
    targets = port_numbers(target, text)
    publisheds = port_numbers(published, text) if published else [0] * len(targets)
    if len(targets) != len(publisheds):
        raise click.UsageError(
            f"invalid port {text!r}: the published and target ranges must have the same number of "
            "ports"
        )
    pairs = zip(targets, publisheds, strict=True)
    return [(_port(t, p, protocol or "tcp", "ingress"), address) for t, p in pairs]


def _long_port(text: str) -> tuple[dict[str, object], str]:
    options = key_values(text.split(","))
    unknown = set(options) - {"published", "target", "protocol", "mode", "address"}
    if unknown or "target" not in options or options.get("address") == "":
        raise click.UsageError(
            f"invalid port {text!r}: expected published=…,target=…,protocol=…,mode=…,address=…"
        )
    published = _number(options["published"], text) if options.get("published") else 0
    port = _port(
        _number(options["target"], text),
        published,
        options.get("protocol", "tcp"),
        options.get("mode", "ingress"),
    )
    return port, without_brackets(options.get("address", ""))


def _port(target: int, published: int, protocol: str, mode: str) -> dict[str, object]:
    port: dict[str, object] = {"Protocol": protocol, "TargetPort": target}
    if published:
        port["PublishedPort"] = published
    return {**port, "PublishMode": mode}


def port_numbers(text: str, whole: str) -> list[int]:
    """Parse `PORT` or `FIRST-LAST`, which is part of the option `whole`."""
    first, dash, last = text.partition("-")
    start = _number(first, whole)
    end = _number(last, whole) if dash else start
    if end < start:
        raise click.UsageError(f"invalid port {whole!r}: the range ends before it starts")
    return list(range(start, end + 1))


def _number(text: str, whole: str) -> int:
    if not (text.isascii() and text.isdecimal()) or not 0 < int(text[:6]) <= PORT_MAX:
        raise click.UsageError(f"invalid port {whole!r}: expected a number from 1 to {PORT_MAX}")
    return int(text)


def networks(texts: Iterable[str]) -> list[dict[str, object]]:
    """Parse `--network` options, `NAME` or `name=NAME,alias=ALIAS`, into API network attachments.

    Raises:
        click.UsageError: If an option is malformed.
    """
    attachments: list[dict[str, object]] = []
    for text in texts:
        if "=" not in text:
            attachments.append({"Target": text})
            continue
        pairs = [part.partition("=") for part in text.split(",")]
        names = [value for key, _, value in pairs if key == "name"]
        aliases = [value for key, _, value in pairs if key == "alias"]
        if len(names) != 1 or len(names) + len(aliases) != len(pairs):
            raise click.UsageError(f"invalid network {text!r}: expected NAME or name=…,alias=…")
        attachments.append({"Target": names[0], "Aliases": aliases})
    return attachments
