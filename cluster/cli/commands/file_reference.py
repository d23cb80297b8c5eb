"""`--secret` and `--config` of services -> what the API takes."""

from __future__ import annotations

import click

from cluster.cli.commands.service_spec import Options, texts
from cluster.cli.terminal.values import key_values
from cluster.client.api import Client, segment

_KEYS = {"source", "src", "target", "uid", "gid", "mode"}
_MODE = 0o444


def with_references(daemon: Client, options: Options) -> dict[str, object]:
    """Return a service's options with its secrets and configs as the API takes them.

    People write `NAME` or `source=NAME,target=PATH,uid=…,gid=…,mode=0400`; the API wants ids.

    Raises:
        click.UsageError: one of them is neither.
    """
    return {
        **options,
        **{
            option: [_reference(daemon, kind, text) for text in texts(options, option)]
            for kind in ("secret", "config")
            for option in (kind, f"{kind}_add")
        },
    }


def _reference(daemon: Client, kind: str, text: str) -> dict[str, object]:
    options = key_values(text.split(",")) if "=" in text else {"source": text}
    name = options.get("source") or options.get("src", "")
    if not name or set(options) - _KEYS:
        example = f"use NAME, or source=NAME,target=PATH,uid=0,gid=0,mode=0{_MODE:o}"
        raise click.UsageError(f"invalid {kind} {text!r}: {example}")
    try:
        mode = int(options.get("mode") or f"{_MODE:o}", 8)
    except ValueError:
        raise click.UsageError(f"invalid {kind} {text!r}: the mode is no octal number") from None
    found = daemon.get(f"/{kind}s/{segment(name)}")
    return {
        "File": {
            "Name": options.get("target") or found.text("Spec.Name"),
            "UID": options.get("uid") or "0",
            "GID": options.get("gid") or "0",
            "Mode": mode,
        },
        f"{kind.title()}ID": found.text("ID"),
        f"{kind.title()}Name": found.text("Spec.Name"),
    }
