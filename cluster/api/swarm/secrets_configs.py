"""Handles `/secrets` and `/configs`.

The Engine API can update only their labels. Routes under `/hivewire` add data rotation and
rollback.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from aiohttp import web

from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.docker_json.canonical import warnings_field
from cluster.api.docker_json.ignored_settings import ignored_file_warnings
from cluster.api.docker_json.request_keys import SECRET_CONFIG_SPEC
from cluster.api.docker_json.secret_config import (
    SecretConfigSpec,
    check_file_name,
    check_file_size,
    file_view,
    read_file_spec,
)
from cluster.api.http.filters import Filters, read_filters_untrusted
from cluster.api.http.lookup import find_file
from cluster.api.http.request import (
    DRY_RUN,
    Route,
    check_version,
    fresh_snapshot,
    json_response,
    query_flag,
    query_version,
    read_body_untrusted,
    require_manager,
)
from cluster.api.swarm import rotation
from cluster.api.swarm.hostnames import check_new_secret
from cluster.api.swarm.https_commit import commit_file
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import FileId, new_id
from cluster.model.meta import Meta
from cluster.model.secret_config import FileKind, SecretOrConfig, check_template
from cluster.model.service import Service
from cluster.state.changes import DeleteFile, PutFile, RelabelFile
from cluster.state.https import secrets_by_name
from cluster.state.snapshot import Snapshot

PREFIX = "/hivewire"
_FILTERS = frozenset({"id", "label", "name", "names"})


class SecretConfigRoutes:
    """Handles the requests for one kind of object: either secrets or configs."""

    def __init__(self, backend: ClusterStore, kind: FileKind) -> None:
        self._backend = backend
        self._kind = kind

    def routes(self) -> list[Route]:
        """Return the `/secrets` or `/configs` routes, including those for rotation and rollback."""
        path = f"/{self._kind}s"
        return [
            Route("GET", path, self.list),
            Route("POST", f"{path}/create", self.create),
            Route("GET", f"{path}/{{id}}", self.inspect),
            Route("DELETE", f"{path}/{{id}}", self.delete),
            Route("POST", f"{path}/{{id}}/update", self.update),
            Route("POST", f"{PREFIX}{path}/{{id}}/replace", self.replace),
            Route("POST", f"{PREFIX}{path}/{{id}}/rollback", self.rollback),
        ]

    async def list(self, request: web.Request) -> web.Response:
        """List the secrets or configs that match the request's filters, sorted by name."""
        filters = read_filters_untrusted(request.query.get("filters", ""), _FILTERS)
        files = (await fresh_snapshot(self._backend)).files.values()
        selected = [file for file in files if file.kind is self._kind and _matches(file, filters)]
        return json_response(
            [file_view(file) for file in sorted(selected, key=lambda file: file.name)]
        )

    async def inspect(self, request: web.Request) -> web.Response:
        """Return one secret or config. The response includes the data only for a config."""
        return json_response(file_view(await self._find(request)))

    async def create(self, request: web.Request) -> web.Response:
        """Create a secret or config, or only validate the request in a dry run."""
        require_manager(self._backend.membership())
        body = await read_body_untrusted(request)
        spec = read_file_spec(self._kind, body)
        check_file_name(spec.name)
        snapshot = await fresh_snapshot(self._backend)
        file = self._new(spec, snapshot)
        if file.name not in secrets_by_name(snapshot):  # a duplicate is rejected as a conflict
            check_new_secret(file, snapshot, self._backend.now())
        if query_flag(request, DRY_RUN):
            return json_response({})
        await commit_file(self._backend, snapshot, file, [PutFile(file)])
        warnings = warnings_field(body, SECRET_CONFIG_SPEC, ignored_file_warnings(body))
        return json_response({"ID": file.id, **warnings}, 201)

    async def update(self, request: web.Request) -> web.Response:
        """Update the labels of a secret or config. Clients may resend the other fields unchanged.

        Raises:
            InvalidArgumentError: If the request changes the name or the data.
        """
        version = query_version(request, self._kind)
        body = await read_body_untrusted(request)
        spec = read_file_spec(self._kind, body)
        file = await self._find(request)
        check_version(file.meta, version)
        if spec.name != file.name or (spec.data and spec.data != file.data):
            raise InvalidArgumentError(
                "rpc error: code = InvalidArgument desc = only updates to Labels are allowed"
            )
        if query_flag(request, DRY_RUN):
            return json_response({})
        change = RelabelFile(
            file.id, file.name, spec.labels, self._backend.now(), file.replaced, expect=version
        )
        await self._backend.propose([change])
        ignored = ignored_file_warnings(body)
        if spec.is_template and not file.is_template:
            ignored.append("Templating has no effect: an update changes only the labels")
        warnings = warnings_field(body, SECRET_CONFIG_SPEC, ignored)
        return json_response(warnings) if warnings else web.Response()

    async def replace(self, request: web.Request) -> web.Response:
        """Rotate the data of a secret or config, and return the IDs of the updated services."""
        sent = read_file_spec(self._kind, await read_body_untrusted(request))
        snapshot = await fresh_snapshot(self._backend)
        old = find_file(snapshot, self._kind, request.match_info["id"])
        _check_current(old)
        is_template = sent.is_template or old.is_template
        new = self._new(SecretConfigSpec(old.name, old.labels, sent.data, is_template), snapshot)
        check_new_secret(new, snapshot, self._backend.now())
        changes = rotation.update(snapshot, old, new, self._backend.now())
        await commit_file(self._backend, snapshot, new, changes)
        return _replaced(new, rotation.users(snapshot, old))

    async def rollback(self, request: web.Request) -> web.Response:
        """Restore the previous version of a secret or config in all services that use it."""
        snapshot = await fresh_snapshot(self._backend)
        current = find_file(snapshot, self._kind, request.match_info["id"])
        _check_current(current)
        last, changes = rotation.rollback(snapshot, current, self._backend.now())
        restored = replace(last, name=current.name)
        check_new_secret(restored, snapshot, self._backend.now())
        await commit_file(self._backend, snapshot, restored, changes)
        return _replaced(last, rotation.users(snapshot, current))

    async def delete(self, request: web.Request) -> web.Response:
        """Delete a secret or config that no service uses."""
        await self._backend.propose([DeleteFile((await self._find(request)).id)])
        return web.Response(status=204)

    def _new(self, spec: SecretConfigSpec, snapshot: Snapshot) -> SecretOrConfig:
        """Validate the size and template of a spec, and build a new object from it."""
        check_file_size(self._kind, spec.data)
        if spec.is_template:
            check_template(self._kind, spec.data)
        now = self._backend.now()
        return SecretOrConfig(
            id=FileId(new_id(self._backend.rng)),
            kind=self._kind,
            name=spec.name,
            data=spec.data,
            labels=spec.labels,
            is_template=spec.is_template,
            revision=rotation.next_revision(snapshot, self._kind, spec.name),
            meta=Meta(created_at=now, updated_at=now),
        )

    async def _find(self, request: web.Request) -> SecretOrConfig:
        snapshot = await fresh_snapshot(self._backend)
        return find_file(snapshot, self._kind, request.match_info["id"])


def _check_current(file: SecretOrConfig) -> None:
    if file.replaced:
        raise InvalidArgumentError(
            f"{file.kind} {file.name} is an earlier version, which is kept only for rollback: "
            f"update {file.replaced} instead"
        )


def _replaced(file: SecretOrConfig, services: Sequence[Service]) -> web.Response:
    return json_response({"ID": file.id, "Services": [service.id for service in services]})


def _matches(file: SecretOrConfig, filters: Filters) -> bool:
    return (
        filters.prefix("id", file.id)
        and filters.prefix("name", file.name)
        and filters.exact("names", file.name)
        and filters.labels("label", file.labels)
    )
