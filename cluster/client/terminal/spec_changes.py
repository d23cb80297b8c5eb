"""Describes the differences between two specs, for plans and reports (pure).

Invariant: a value appears only if `cluster.formats.engine_api.allowlist` shows it to read-only
users, because this text ends up in the logs of CI jobs. Any other field or variable is only named:

    Image: nginx:1 -> nginx:2
    Env: ~ SMTP_PASSWORD
    Args: changed
"""

import json
from collections.abc import Iterator, Sequence
from typing import cast

from cluster.client.compose.file_modes import FILE_MODES_LABEL
from cluster.formats.engine_api.allowlist import VISIBLE, visible
from cluster.formats.engine_api.fields import Json, as_list, as_object
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.port_lists import COUNT, numbers_text, printed_ranges
from cluster.formats.engine_api.spec_differences import Difference, differences
from cluster.model.label_names import CONTAINER_NAME_LABEL
from cluster.model.labels import NEAR_VOLUMES_LABEL
from cluster.model.stack.purpose import PURPOSE_LABEL
from cluster.model.syntax.text import short_image

TEXT_CHARS_MAX = 60
_DERIVED = {("Labels", it) for it in (FILE_MODES_LABEL, NEAR_VOLUMES_LABEL, PURPOSE_LABEL)}
"""Labels that a deployment derives from other fields. They show only if nothing else differs."""
_NAMES = {f"Labels.{CONTAINER_NAME_LABEL}": "ContainerName"}
"""The printed names of the Compose keys that are stored as labels."""

type Place = tuple[str, ...]
"""A route of the allowlist, followed by the keys that lead to an object in its response."""
SERVICE: Place = ("/services", "Spec")
NETWORK: Place = ("/networks",)
SUBNET: Place = ("/networks", "IPAM", "Config")
SECRET: Place = ("/secrets", "Spec")
SWARM: Place = ("/info", "Swarm", "Cluster", "Spec")


class Heading(str):
    """A key that the API does not have, such as the target by which a list of mounts is indexed.

    It is printed, and plays no part in the search for a field in the allowlist.
    """

    __slots__ = ()


def change_lines(place: Place, old: object, new: object) -> tuple[str, ...]:
    """Return a line for each difference between two JSON objects of the kind at `place`."""
    found = differences(old, new)
    shown = [it for it in found if it.path not in _DERIVED] or found
    return tuple(line for it in shown for line in _lines(place, it))


def _lines(place: Place, difference: Difference) -> Iterator[str]:
    old, new = difference.old, difference.new
    name = ".".join(difference.path).removeprefix("TaskTemplate.").removeprefix("ContainerSpec.")
    name = _NAMES.get(name, name)
    place = (*place, *(key for key in difference.path if not isinstance(key, Heading)))
    is_list = all(it is None or as_list(it) is not None for it in (old, new))
    old_items, new_items = as_list(old) or [], as_list(new) or []
    if name == "EndpointSpec.Ports" and is_list:
        yield from (f"{name}: {it}" for it in _port_lines(place, old_items, new_items))
    elif name == "Env" and is_list:
        yield from _variable_lines(old_items, new_items)
    elif is_list and _shown(place, old or new) is not None:
        yield from (f"{name}: {it}" for it in _item_lines(place, old_items, new_items))
    elif _shown(place, old) != old or _shown(place, new) != new:
        yield f"{name}: {'added' if old is None else 'removed' if new is None else 'changed'}"
    elif name == "Image" and isinstance(old, str) and isinstance(new, str):
        yield f"{name}: {short_image(old)} -> {short_image(new)}"  # never cut off the digests
    else:
        yield f"{name}: {_text(old)} -> {_text(new)}"


def _shown(place: Place, value: object) -> object:
    """Return the part of a value that a read-only user gets, or None if its field is hidden."""
    route, *keys = place
    for key in reversed(keys):
        value = {key: value}
    value = visible(value, VISIBLE[route])
    for key in keys:
        value = (as_object(value) or {}).get(key)
    return value


def _variable_lines(old: Sequence[object], new: Sequence[object]) -> Iterator[str]:
    before = {str(it).partition("=")[0]: it for it in old}
    after = {str(it).partition("=")[0]: it for it in new}
    if before == after:
        yield "Env: order changed"
    for name in sorted({*before, *after}):
        if before.get(name) != after.get(name):
            sign = "+" if name not in before else "-" if name not in after else "~"
            yield f"Env: {sign} {name}"


def _port_lines(place: Place, old: Sequence[object], new: Sequence[object]) -> Iterator[str]:
    """Describe ranges as a Compose file does, and then the single ports."""
    before, after = (printed_ranges(map(JsonObject, it), length_min=3) for it in (old, new))
    was, will_be = ({_range_text(it) for it in ports if it.get(COUNT)} for ports in (before, after))
    yield from (f"- {it}" for it in sorted(was - will_be))
    yield from (f"+ {it}" for it in sorted(will_be - was))
    old, new = ([it.fields() for it in ports if not it.get(COUNT)] for ports in (before, after))
    if old != new or was == will_be:
        yield from _item_lines(place, old, new)


def _range_text(port: JsonObject) -> str:
    numbers = f"{numbers_text(port, 'PublishedPort')}:{numbers_text(port, 'TargetPort')}"
    notes = (port.text("PublishMode"), port.text("Name"))
    return " ".join((f"{numbers}/{port.text('Protocol') or 'tcp'}", *filter(None, notes)))


def _item_lines(place: Place, old: Sequence[object], new: Sequence[object]) -> Iterator[str]:
    """Describe the items of a list. An item that differs only in hidden fields has the sign `~`."""
    before, after = set(map(_key, old)), set(map(_key, new))
    gone = [_shown(place, it) for it in old if _key(it) not in after]
    added = [_shown(place, it) for it in new if _key(it) not in before]
    changed = set(map(_key, gone)) & set(map(_key, added))
    yield from (f"- {_text(it)}" for it in gone if _key(it) not in changed)
    yield from (f"{'~' if _key(it) in changed else '+'} {_text(it)}" for it in added)
    if not gone and not added:
        yield "order changed"


def _key(value: object) -> str:
    return json.dumps(value, sort_keys=True)


def _text(value: object) -> str:
    match value:
        case None:
            text = "(none)"
        case str():
            text = value or '""'
        case {"ConfigName": str(name)} | {"SecretName": str(name)}:
            # The name comes first, because it is the difference between two shipped files.
            return f"{name} {_text(cast('Json', value).get('File'))}"
        case dict():
            fields = cast("Json", value)
            text = " ".join(_field_text(key, item) for key, item in fields.items())
        case _:
            text = json.dumps(value)
    return text if len(text) <= TEXT_CHARS_MAX else f"{text[: TEXT_CHARS_MAX - 1]}…"


def _field_text(key: str, value: object) -> str:
    is_permissions = key == "Mode" and isinstance(value, int)
    return f"{key}={value:04o}" if is_permissions else f"{key}={_text(value)}"
