"""Stores the releases of a stack in configs, one for each release.

The data of such a config is gzip-compressed JSON. It has environment values, but only admins can
read it, and no worker receives it. The labels, which read-only users see, have no such values.
Names of configs are unique, so concurrent clients cannot give two releases the same number.
"""

from __future__ import annotations

import gzip
import json
import zlib
from base64 import b64decode, b64encode
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from http import HTTPStatus

from cluster.client.api import Client, Query
from cluster.client.errors import ApiError, CliError
from cluster.client.json_object import JsonObject, decode
from cluster.client.release import (
    RELEASES_MAX,
    Release,
    Result,
    StackState,
    config_ids,
    expired,
)
from cluster.client.specs import image_of, parent_of, purpose_of_spec
from cluster.compose.fields import SOURCE_LABEL
from cluster.model.label_names import STACK_LABEL
from cluster.model.local_image import digest_of
from cluster.model.stack.purpose import Purpose
from cluster.model.stack.release import RELEASE_KEEPS_LABEL, RELEASE_LABEL
from cluster.stack.lock import UNKNOWN_START, check_not_overtaken, start_labels
from cluster.stack.releases.stop_order import DependsOn, depends_on_labels
from cluster.terminal.service_status import is_job
from cluster.terminal.service_watch import STOPPED_UPDATES, past_events

FORMAT = "1"
"""Version of a release's config. Increment it for anything that an older client must not ignore."""
NUMBERS_TRIED_MAX = 10
"""Limit on the numbers that a client tries for a release while other clients take them first."""
_FORMAT_LABEL = f"{RELEASE_LABEL}.format"
_RESULT_LABEL = f"{RELEASE_LABEL}.result"
_ROLLED_BACK_LABEL = f"{RELEASE_LABEL}.rolled-back"


class History:
    """A stack's releases and services at the time when this object was created.

    Attributes:
        services: The services by name, without the jobs that are derived from them.
        state: Their specs.
        releases: The kept releases, oldest first.
        current: The release that the services run, if any.
        past: The task exits and service updates so far, for which a later change is not to blame.
    """

    def __init__(self, daemon: Client, stack: str) -> None:
        """Read the releases and services of a stack.

        Raises:
            CliError: If the user may not read them, or a release has a newer format.
        """
        self.daemon = daemon
        self.stack = stack
        lists = daemon.get_all(
            ("/services", self._query()),
            ("/tasks", self._query()),
            ("/configs", self._query(RELEASE_LABEL)),
        )
        members, tasks, configs = (it.items() for it in lists)
        services = [it for it in members if not parent_of(it.at("Spec"))]
        self.services = {it.text("Spec.Name"): it for it in services}
        self.past = past_events(tasks, members)
        done = {it.text("ServiceID") for it in tasks if it.text("Status.State") == "complete"}
        finished = frozenset(
            name
            for name, service in self.services.items()
            if service.text("ID") in done
            and purpose_of_spec(service.at("Spec")) is not Purpose.SERVER
            and not is_job(service)
        )
        self.state = StackState(
            {name: it.at("Spec") for name, it in self.services.items()}, finished
        )
        self.releases = _releases(configs)
        if self._has_failed_unobserved():
            self.releases[-1] = replace(self.releases[-1], result=Result.FAILED)
        self.current = self.state.current(self.releases)

    def _query(self, *labels: str) -> Query:
        return {"filters": {"label": [f"{STACK_LABEL}={self.stack}", *labels]}}

    def _has_failed_unobserved(self) -> bool:
        """Return whether the last deployment was detached, and an update of it has stopped."""
        since = max((it.config.text("CreatedAt") for it in self.releases[:-1]), default="")
        return any(it.result is Result.DETACHED for it in self.releases[-1:]) and any(
            service.text("UpdateStatus.State") in STOPPED_UPDATES
            and service.text("UpdatedAt") > since
            for service in self.services.values()
        )

    def check_order(self, start: int) -> None:
        """Raise `CliError` if a command that began after `start` has deployed or rolled back."""
        check_not_overtaken(self.stack, start, (it.config for it in self.releases))

    def add(
        self,
        result: Result,
        images: Sequence[str],
        user: str,
        commit: str,
        *,
        is_rolled_back: bool,
        start: int = UNKNOWN_START,
        depends_on: DependsOn | None = None,
    ) -> None:
        """Store the stack's services as a new release. For the last two arguments, see `save`."""
        specs = self.state.specs
        content = {"Images": images, "User": user, "Commit": commit}
        data = json.dumps({**content, "Specs": {name: it.raw() for name, it in specs.items()}})
        keeps = config_ids(*specs.values()) | {digest_of(image_of(it)) for it in specs.values()}
        labels = {STACK_LABEL: self.stack, RELEASE_KEEPS_LABEL: " ".join(sorted(keeps)).strip()}
        labels |= _outcome_labels(result, is_rolled_back=is_rolled_back)
        labels |= start_labels(start) | depends_on_labels(depends_on)
        first = self.releases[-1].number + 1 if self.releases else 1
        for number in range(first, first + NUMBERS_TRIED_MAX):
            body = {
                "Name": f"{self.stack}.release.{number}",
                "Labels": {**labels, RELEASE_LABEL: str(number), _FORMAT_LABEL: FORMAT},
                "Data": b64encode(gzip.compress(data.encode())).decode(),
            }
            try:
                self.daemon.post("/configs/create", body=body)
            except ApiError as error:
                if error.status != HTTPStatus.CONFLICT:
                    raise
            else:
                return
        raise CliError(f"other configs have the names from {self.stack}.release.{first} on")

    def save(
        self, release: Release, start: int = UNKNOWN_START, depends_on: DependsOn | None = None
    ) -> None:
        """Store the result of a release and whether it was rolled back, if they have changed.

        A command that records no release of its own also passes its `start` and, if it has read a
        Compose file, the file's `depends_on`.
        """
        config = release.config
        old = release.config.fields("Spec.Labels")
        labels = old | _outcome_labels(release.result, is_rolled_back=release.is_rolled_back)
        labels |= start_labels(start) | depends_on_labels(depends_on)
        if labels != old:
            query = {"version": str(config.number("Version.Index"))}
            body = {"Name": config.text("Spec.Name"), "Labels": labels}
            self.daemon.post(f"/configs/{config.text('ID')}/update", query, body)

    def prune(self) -> None:
        """Delete the expired releases, and the configs of relative mounts that nothing needs.

        A config that is newer than the expired releases stays: another client may have created it
        for a service that still waits for a migration.
        """
        if len(self.releases) < RELEASES_MAX:  # even with the one that `add` has stored
            return
        configs, services, sources = self.daemon.get_all(
            ("/configs", self._query(RELEASE_LABEL)),
            ("/services", self._query()),
            ("/configs", self._query(SOURCE_LABEL)),
        )
        releases = _releases(configs.items())
        gone = expired(releases)
        specs = [spec for it in releases if it not in gone for spec in it.specs.values()]
        specs += (it.at(key) for it in services.items() for key in ("Spec", "PreviousSpec"))
        needed = config_ids(*specs)
        newest = max((it.config.number("Version.Index") for it in gone), default=0)
        for config in (*(it.config for it in gone), *sources.items()):
            if config.text("ID") not in needed and config.number("Version.Index") <= newest:
                with suppress(ApiError):  # another client deleted it, or another stack uses it
                    self.daemon.delete(f"/configs/{config.text('ID')}")


def _outcome_labels(result: Result, *, is_rolled_back: bool) -> dict[str, str]:
    return {_RESULT_LABEL: result, _ROLLED_BACK_LABEL: json.dumps(is_rolled_back)}


def _releases(configs: list[JsonObject]) -> list[Release]:
    return sorted(filter(None, map(_release, configs)), key=lambda it: it.number)


def _release(config: JsonObject) -> Release | None:
    """Parse a config, or return None if it is not a valid release."""
    if not config.text("Spec.Data"):
        raise CliError("failed to read the stack's releases: they require the admin role")
    labels = config.fields("Spec.Labels")
    # If such a release were skipped, `prune` would delete the configs that it needs.
    if (version := labels.get(_FORMAT_LABEL, FORMAT)) != FORMAT:
        raise CliError(
            f"failed to read {config.text('Spec.Name')}: it has format version {version!r}, "
            f"expected {FORMAT!r}. Upgrade the client"
        )
    with suppress(ValueError, OSError, EOFError, zlib.error):
        content = decode(gzip.decompress(b64decode(config.text("Spec.Data"))))
        return Release(
            int(str(labels[RELEASE_LABEL])),
            Result(str(labels.get(_RESULT_LABEL))),
            labels.get(_ROLLED_BACK_LABEL) == "true",
            content.texts("Images"),
            {name: JsonObject(spec) for name, spec in content.fields("Specs").items()},
            content.text("User"),
            content.text("Commit"),
            config,
        )
    return None
