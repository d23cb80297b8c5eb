"""Records `depends_on` with a release, and derives the order in which services stop (pure).

The record is a label of the release, and not a part of the services' specs, so that a change of
`depends_on` updates no service. Unlike a release's data, a label can change without a new release.

Source: `docs/design/deployments.md`.
"""

import json
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

from cluster.formats.engine_api.json_object import JsonObject, decode
from cluster.model.stack.release import RELEASE_LABEL

type DependsOn = Mapping[str, Collection[str]]
"""For each service of a Compose file, the services that it depends on, by their cluster names."""
_DEPENDS_ON_LABEL = f"{RELEASE_LABEL}.depends-on"


def depends_on_labels(depends_on: DependsOn | None) -> dict[str, str]:
    """Return the labels with which a release records dependencies, or none if they are unknown."""
    if depends_on is None:
        return {}
    record = {service: sorted(needed) for service, needed in depends_on.items()}
    return {_DEPENDS_ON_LABEL: json.dumps(record, sort_keys=True)}


def recorded_depends_on(releases: Iterable[JsonObject]) -> DependsOn:
    """Return the dependencies in the newest of a stack's release configs, if it has any."""
    newest = max(releases, key=_number, default=JsonObject({}))
    with suppress(ValueError):  # no deployment has written the label, or a user has changed it
        record = decode(str(newest.fields("Spec.Labels").get(_DEPENDS_ON_LABEL, "")).encode())
        return {
            service: JsonObject({"Needed": needed}).texts("Needed")
            for service, needed in record.fields().items()
        }
    return {}


def stop_stages(services: Collection[str], depends_on: DependsOn) -> list[list[str]]:
    """Group services into stages, so that each stops in an earlier stage than its dependencies.

    A service without a record, such as the job of a `service run`, may need any of the others, and
    none of them is known to need it. Such services therefore stop first.
    """
    remaining = {name for name in services if name in depends_on}
    stages = [sorted(set(services) - remaining)]
    while remaining:
        needed = {other for name in remaining for other in depends_on[name]}
        stage = remaining - needed or remaining  # only a damaged record has a cycle
        stages.append(sorted(stage))
        remaining = remaining - stage
    return [stage for stage in stages if stage]


def _number(release: JsonObject) -> int:
    text = str(release.fields("Spec.Labels").get(RELEASE_LABEL))
    return int(text) if text.isdecimal() else 0
