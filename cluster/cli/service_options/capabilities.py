"""Applies `--cap-add` and `--cap-drop` to a service spec, with the Docker CLI's rules (pure).

A capability is added, dropped or left at its default. Each option moves it by one step, so dropping
an added capability only restores the default. Adding wins if a command names a capability in both
options. The value `RESET` empties the option's list.
"""

from __future__ import annotations

from cluster.cli.service_options.document import CONTAINER, Options, Spec, put, texts
from cluster.client.json_object import JsonObject

_ADDED, _DROPPED = f"{CONTAINER}.CapabilityAdd", f"{CONTAINER}.CapabilityDrop"
_ALL, _RESET = "ALL", "RESET"


def apply_capabilities(spec: Spec, options: Options) -> None:
    """Change the spec's lists of added and dropped capabilities, if either option is given."""
    to_add, to_drop = _names(texts(options, "cap_add")), _names(texts(options, "cap_drop"))
    if not to_add and not to_drop:
        return
    added = set[str]() if _RESET in to_add else _names(JsonObject(spec).texts(_ADDED))
    dropped = set[str]() if _RESET in to_drop else _names(JsonObject(spec).texts(_DROPPED))
    to_add, to_drop = to_add - {_RESET}, to_drop - to_add - {_RESET}
    for path, names in (
        (_ADDED, (added - to_drop) | (to_add - dropped)),
        (_DROPPED, (dropped - to_add) | (to_drop - added)),
    ):
        put(spec, path, [_ALL] if _ALL in names else sorted(names))


def _names(values: list[str]) -> set[str]:
    names = (value.strip().upper() for value in values)
    return {it if it in (_ALL, _RESET) else f"CAP_{it.removeprefix('CAP_')}" for it in names}
