"""The releases of a stack, and the decisions of a rollback (pure).

Invariants:
    A rollback changes no mount, secret value, placement or replica count.
    It never changes the spec of a migration, because that would run it again.
    It creates and removes no service.

Source: `docs/design/deployments.md`.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

from cluster.formats.engine_api.fields import Json
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.port_lists import numbers_text, printed_ranges
from cluster.formats.engine_api.spec_differences import differences
from cluster.formats.engine_api.spec_fields import CONTAINER, is_job_spec, purpose_of_spec
from cluster.model.label_names import SCHEDULE_LABEL
from cluster.model.labels import (
    AT_MOST_ONE_LABEL,
    NEAR_VOLUMES_LABEL,
    NODE_BOUND_LABEL,
    SHARED_PATHS_LABEL,
    SHARED_VOLUMES_LABEL,
)
from cluster.model.stack.purpose import PURPOSE_LABEL, Purpose

RELEASES_MAX = 5
"""Number of releases that are kept for each stack."""
GOOD_RELEASES_MIN = 2
"""Number of good releases that no failure displaces: the newest one, and its rollback target."""
_STORAGE_LABELS = (
    NODE_BOUND_LABEL,
    AT_MOST_ONE_LABEL,
    SHARED_VOLUMES_LABEL,
    SHARED_PATHS_LABEL,
    NEAR_VOLUMES_LABEL,
)

Specs = Mapping[str, JsonObject]
"""Service specs in Docker's JSON, by service name."""


class Result(StrEnum):
    """The result of the deployment that made a release."""

    SUCCEEDED = "succeeded"
    DETACHED = "detached"
    """The client did not wait for the services."""
    FAILED = "failed"
    INTERRUPTED = "interrupted"


@dataclass(frozen=True, slots=True)
class Release:
    """The record of one deployment."""

    number: int
    result: Result
    is_rolled_back: bool
    images: Sequence[str]
    """The images that the deployment selected, even if it failed before a service used them."""
    specs: Specs
    """The stack's services when the deployment ended."""
    user: str
    commit: str
    config: JsonObject
    """The config that stores the release."""
    variables: Sequence[str] = ()
    """The names of the variables that had a value in its Compose files."""

    @property
    def is_complete(self) -> bool:
        """Whether the deployment applied all its changes, so that they can be restored."""
        return self.result in (Result.SUCCEEDED, Result.DETACHED)

    @property
    def is_good(self) -> bool:
        """Whether a rollback may select this release by default."""
        return self.is_complete and not self.is_rolled_back


@dataclass(frozen=True, slots=True)
class StackState:
    """The services of a stack as they are now, without the jobs that are derived from them."""

    specs: Specs
    finished: frozenset[str] = frozenset()
    """Services that are neither servers nor jobs, and have completed. A change would run them."""

    def restored(self, old: Specs, secret_ids: Mapping[str, str]) -> dict[str, Json]:
        """Return the new spec of each service that a rollback to `old` changes.

        Args:
            old: The specs to return to.
            secret_ids: The current version of each secret, by name. Others get an empty ID.
        """
        specs = {
            name: _restored(old[name], live, secret_ids)
            for name, live in self.specs.items()
            if name in old.keys() - self.finished and _kind(old[name]) == _kind(live) != "job"
        }
        return {name: it for name, it in specs.items() if differences(self.specs[name].raw(), it)}

    def current(self, releases: Sequence[Release]) -> Release | None:
        """Return the release that the services run, or None if they were changed in another way.

        A deployment that failed before it changed a service matches too, but ranks lower.
        """

        def rank(it: Release) -> tuple[bool, bool, bool, int]:
            return (
                not it.is_rolled_back,
                it.specs.keys() == self.specs.keys(),
                it.is_good,
                it.number,
            )

        matching = (it for it in releases if not self.restored(it.specs, {}))
        return max(matching, key=rank, default=None)

    def notes(self, old: Specs) -> Iterator[str]:
        """Describe the services and mounts that still differ from `old` after a rollback."""
        for name in sorted({*old, *self.specs}):
            if name not in old:
                yield (
                    f"{name} was added later and stays: remove it with `hivewire service rm {name}`"
                )
            elif name not in self.specs:
                yield f"{name} was removed and is not restored: deploy a Compose file that has it"
            elif _kind(old[name]) != _kind(self.specs[name]):
                yield f"{name} was a {_kind(old[name])} and is not rolled back"
            elif name in self.finished:
                yield f"{name} has run to completion before and is not rolled back"
            elif _data_mounts(old[name]) != _data_mounts(self.specs[name]):
                yield f"{name} keeps its current mounts"


def _kind(spec: JsonObject) -> str:
    """Return what no update can change about a spec. A `job` runs whenever it is updated."""
    if SCHEDULE_LABEL in spec.fields("Labels"):
        return "scheduled job"
    return "job" if is_job_spec(spec) else "service"


def _holds_configs(mount: JsonObject) -> bool:
    """Return whether a mount is only the empty directory in which shipped files appear."""
    return mount.text("Type") == "tmpfs" and mount.flag("ReadOnly")


def _data_mounts(spec: JsonObject) -> list[object]:
    return [it.raw() for it in spec.items(f"{CONTAINER}.Mounts") if not _holds_configs(it)]


def _restored(old: JsonObject, live: JsonObject, secret_ids: Mapping[str, str]) -> Json:
    # A path that has a secret keeps it, because a new name is also a way to rotate a value.
    secrets = {it.text("File.Name"): it.raw() for it in live.items(f"{CONTAINER}.Secrets")}
    for it in old.items(f"{CONTAINER}.Secrets"):
        current = {"SecretID": secret_ids.get(it.text("SecretName"), "")}
        secrets.setdefault(it.text("File.Name"), it.fields() | current)
    mounts = old.get(f"{CONTAINER}.Mounts")
    if _data_mounts(old) != _data_mounts(live):
        shipped = filter(_holds_configs, old.items(f"{CONTAINER}.Mounts"))
        mounts = [*_data_mounts(live), *(it.raw() for it in shipped)]
    kept = {"Mounts": mounts, "Secrets": list(secrets.values())}
    platforms = {"Platforms": old.get("TaskTemplate.Placement.Platforms")}
    task = old.fields("TaskTemplate") | {
        "ContainerSpec": old.fields(CONTAINER) | kept,
        "Placement": live.fields("TaskTemplate.Placement") | platforms,
        "ForceUpdate": live.number("TaskTemplate.ForceUpdate"),
    }
    labels = {key: it for key, it in old.fields("Labels").items() if key not in _STORAGE_LABELS}
    labels |= {key: it for key, it in live.fields("Labels").items() if key in _STORAGE_LABELS}
    purpose = purpose_of_spec(live)
    if purpose_of_spec(old) is Purpose.UNKNOWN and purpose is not Purpose.UNKNOWN:
        labels[PURPOSE_LABEL] = purpose.value  # a release of 0.5 must not undo the declaration
    return old.fields() | {"Labels": labels, "Mode": live.get("Mode"), "TaskTemplate": task}


def risks(live: JsonObject, new: JsonObject) -> Iterator[str]:
    """Yield the reasons why replacing the spec `live` needs the operator's consent."""
    for mount in live.items(f"{CONTAINER}.Mounts"):
        if mount.text("Source") and not mount.flag("ReadOnly"):
            yield f"it writes to {mount.text('Source')}, which older software may not read"
    published = {it.number("PublishedPort") for it in live.items("EndpointSpec.Ports")}
    ports = new.items("EndpointSpec.Ports")
    for port in printed_ranges(it for it in ports if it.number("PublishedPort") not in published):
        yield f"its port {numbers_text(port, 'TargetPort')} would be published again"


def default_target(releases: Sequence[Release], current: Release | None) -> Release | None:
    """Return the last good release before the current one, or the last if none is current."""
    earlier = (it for it in releases if current is None or it.number < current.number)
    return max((it for it in earlier if it.is_good), key=lambda it: it.number, default=None)


def expired(releases: Sequence[Release]) -> list[Release]:
    """Return the releases to delete. `releases` is sorted, oldest first."""
    protected = [it for it in releases if it.is_good][-GOOD_RELEASES_MIN:]
    return [it for it in releases if it not in protected][: max(0, len(releases) - RELEASES_MAX)]


def config_ids(*specs: JsonObject) -> set[str]:
    """Return the IDs of the configs that service specs refer to."""
    return {it.text("ConfigID") for spec in specs for it in spec.items(f"{CONTAINER}.Configs")}
