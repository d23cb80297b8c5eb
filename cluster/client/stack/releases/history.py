"""Stores the releases of a stack in configs, one for each release.

Names of configs are unique, so concurrent clients cannot give two releases the same number.
"""

import gzip
import json
from base64 import b64encode
from collections.abc import Sequence
from contextlib import suppress
from http import HTTPStatus

from cluster.client.compose.fields import SOURCE_LABEL
from cluster.client.connection.api import Client, Query, segment
from cluster.client.errors import ApiError, CliError
from cluster.client.stack.lock import UNKNOWN_START, check_not_overtaken, start_labels
from cluster.client.terminal.service_watch import past_events
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.spec_fields import image_of
from cluster.formats.releases.release import RELEASES_MAX, Release, Result, config_ids, expired
from cluster.formats.releases.release_configs import (
    FORMAT,
    FORMAT_LABEL,
    format_of,
    outcome_labels,
    own_services,
    read_releases,
    stack_state,
    variable_labels,
)
from cluster.formats.releases.stop_order import DependsOn, depends_on_labels
from cluster.model.label_names import STACK_LABEL
from cluster.model.local_image import digest_of
from cluster.model.stack.release import RELEASE_KEEPS_LABEL, RELEASE_LABEL

NUMBERS_TRIED_MAX = 10
"""Limit on the numbers that a client tries for a release while other clients take them first."""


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
        self.services = own_services(members)
        self.past = past_events(tasks, members)
        done = {it.text("ServiceID") for it in tasks if it.text("Status.State") == "complete"}
        self.state = stack_state(self.services.values(), done)
        self.releases = read_releases(_readable(configs), self.services.values())
        self.current = self.state.current(self.releases)

    def _query(self, *labels: str) -> Query:
        return {"filters": {"label": [f"{STACK_LABEL}={self.stack}", *labels]}}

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
        variables: Sequence[str] | None = None,
    ) -> int:
        """Store the stack's services as a new release, and return its number.

        For the last three arguments, see `save`.
        """
        specs = self.state.specs
        content = {"Images": images, "User": user, "Commit": commit}
        data = json.dumps({**content, "Specs": {name: it.raw() for name, it in specs.items()}})
        keeps = config_ids(*specs.values()) | {digest_of(image_of(it)) for it in specs.values()}
        labels = {STACK_LABEL: self.stack, RELEASE_KEEPS_LABEL: " ".join(sorted(keeps)).strip()}
        labels |= outcome_labels(result, is_rolled_back=is_rolled_back)
        labels |= start_labels(start) | depends_on_labels(depends_on) | variable_labels(variables)
        first = self.releases[-1].number + 1 if self.releases else 1
        for number in range(first, first + NUMBERS_TRIED_MAX):
            body = {
                "Name": f"{self.stack}.release.{number}",
                "Labels": {**labels, RELEASE_LABEL: str(number), FORMAT_LABEL: FORMAT},
                "Data": b64encode(gzip.compress(data.encode())).decode(),
            }
            try:
                self.daemon.post("/configs/create", body=body)
            except ApiError as error:
                if error.status != HTTPStatus.CONFLICT:
                    raise
            else:
                return number
        raise CliError(f"other configs have the names from {self.stack}.release.{first} on")

    def save(
        self,
        release: Release,
        start: int = UNKNOWN_START,
        depends_on: DependsOn | None = None,
        variables: Sequence[str] | None = None,
    ) -> None:
        """Store the result of a release and whether it was rolled back, if they have changed.

        A command that records no release of its own also passes its `start` and, if it has read a
        Compose file, the file's `depends_on` and the names of its `variables` that have a value.
        """
        config = release.config
        old = release.config.fields("Spec.Labels")
        labels = old | outcome_labels(release.result, is_rolled_back=release.is_rolled_back)
        labels |= start_labels(start) | depends_on_labels(depends_on) | variable_labels(variables)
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
        releases = read_releases(_readable(configs.items()))
        gone = expired(releases)
        specs = [spec for it in releases if it not in gone for spec in it.specs.values()]
        specs += (it.at(key) for it in services.items() for key in ("Spec", "PreviousSpec"))
        needed = config_ids(*specs)
        newest = max((it.config.number("Version.Index") for it in gone), default=0)
        for config in (*(it.config for it in gone), *sources.items()):
            if config.text("ID") not in needed and config.number("Version.Index") <= newest:
                with suppress(ApiError):  # another client deleted it, or another stack uses it
                    self.daemon.delete(f"/configs/{config.text('ID')}")


def list_releases(daemon: Client, stack: str) -> list[JsonObject]:
    """Return the `summary` of each release of a stack, oldest first. Any user may read them."""
    return daemon.get(f"/hivewire/stacks/{segment(stack)}/releases").items()


def _readable(configs: list[JsonObject]) -> list[JsonObject]:
    """Return the configs of releases, or raise `CliError` if this client cannot read one."""
    for config in configs:
        if not config.text("Spec.Data"):
            raise CliError("failed to read the stack's releases: they require the admin role")
        # If such a release were skipped, `prune` would delete the configs that it needs.
        if (version := format_of(config)) != FORMAT:
            raise CliError(
                f"failed to read {config.text('Spec.Name')}: it has format version {version!r}, "
                f"expected {FORMAT!r}. Upgrade the client"
            )
    return configs
