"""Names on the web in `hivewire service` (pure).

`--publish published=443,target=8080,host=app.example.com` becomes labels of the service: the API's
ports have no field for names.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import click

from cluster.cli.terminal.values import key_values
from cluster.client.json_object import JsonObject

_LABEL = "hivewire.https"
"""As in `cluster.model.https`, which takes long to import."""
_PORT = "443"
_AUTOMATIC = "auto"
"""A certificate that the cluster orders: there is no label for it."""
_LABELS = {
    "target": "port",
    "speaks": "backend-protocol",  # deprecated alias
    **{key: key for key in ("tls", "client-ca", "backend-protocol", "proxy-protocol")},
}
"""Key of `--publish` -> label."""


def split_hostnames(texts: Iterable[str]) -> tuple[list[str], list[str]]:
    """Return the `--publish` options that are ports, and those that are names on the web."""
    ports: list[str] = []
    names: list[str] = []
    for text in texts:
        (names if ",host=" in f",{text}" else ports).append(text)
    return ports, names


def with_hostnames(labels: Mapping[str, str], texts: Sequence[str]) -> dict[str, str]:
    """Return a service's labels with the names that are published; what is not said stays.

    Raises:
        click.UsageError: they cannot be had.
    """
    changed = dict(labels)
    settings: dict[str, str] = {}
    for text in texts:
        options = key_values(text.split(","))
        host = options.pop("host")
        if options.pop("published", _PORT) != _PORT or options.keys() - _LABELS.keys() or not host:
            raise click.UsageError(
                f"invalid name {text!r}: use published={_PORT},target=…,host=…, and perhaps tls=…,"
                "client-ca=…,backend-protocol=…,proxy-protocol=…"
            )
        for key, value in options.items():
            if settings.setdefault(_LABELS[key], value) != value:
                raise click.UsageError(
                    f"invalid name {text!r}: all names of a service have the same {key}"
                )
        known = filter(None, changed.get(_LABEL, "").split(","))
        changed[_LABEL] = ",".join(dict.fromkeys((*known, host)))
    for key, value in settings.items():
        changed[f"{_LABEL}.{key}"] = value
    if "backend-protocol" in settings:
        changed.pop(f"{_LABEL}.speaks", None)
    if settings.get("tls") == _AUTOMATIC:
        del changed[f"{_LABEL}.tls"]
    return changed


def without_hostnames(labels: Mapping[str, str], texts: Iterable[str]) -> dict[str, str]:
    """Return a service's labels without the names in `host=NAME`; with the last one all go.

    Raises:
        click.UsageError: it has no such name.
    """
    left = list(filter(None, labels.get(_LABEL, "").split(",")))
    for text in texts:
        name = text.removeprefix("host=")
        if name not in left:
            known = ", ".join(left) or "none"
            raise click.UsageError(f"{name} is no name of the service: it has {known}")
        left.remove(name)
    if left:
        return {**labels, _LABEL: ",".join(left)}
    return {key: it for key, it in labels.items() if not f"{key}.".startswith(f"{_LABEL}.")}


def format_hostnames(item: JsonObject, *, full: bool) -> list[str]:
    """Return a service's names as `service ls` shows them, with trouble of their certificate."""
    labels = item.fields("Spec.Labels")
    names = list(filter(None, str(labels.get(_LABEL, "")).split(",")))
    if not names:
        return []
    shown = [f"https://{name.strip()}" for name in (names if full else names[:1])]
    if len(names) > len(shown):
        shown[-1] += f" and {len(names) - len(shown)} more"
    state = item.text("Certificate.State")
    if error := item.text("HttpsError"):
        shown[-1] += f" (not served: {error})"
    elif state and state != "issued":
        shown[-1] += f" (certificate {state})"
    return shown
