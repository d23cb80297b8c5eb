"""A lookup falls back to a service's stored login only for that service's own tag."""

from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp.test_utils import make_mocked_request

from cluster.api.http.access import ROLE_HEADER
from cluster.api.swarm.registries import _describe
from cluster.formats.images.image import AccessDeniedError
from cluster.formats.images.reference import parse_reference
from tests.unit.control.snapshots import service_of, snapshot_of, with_task


@pytest.mark.parametrize(
    ("service", "image", "headers", "is_used"),
    [
        ("db", "postgres", {}, True),
        ("web", "postgres", {}, False),
        ("db", "postgres:16", {}, False),
        ("db", "postgres", {ROLE_HEADER: "read-only"}, False),
        (
            "db",
            "postgres",
            {"X-Registry-Auth": "eyJ1c2VybmFtZSI6ImEiLCJwYXNzd29yZCI6ImIifQ=="},
            False,
        ),
    ],
)
async def test_denied_lookup_is_repeated_with_the_stored_login(
    service: str, image: str, headers: dict[str, str], is_used: bool
) -> None:
    db = service_of("db")
    db = with_task(db, replace(db.spec.task, registry_auth="stored"))
    describe = AsyncMock(side_effect=[AccessDeniedError("denied"), "manifest"])
    backend = Mock(snapshot=lambda: snapshot_of(db))
    backend.images.registry = Mock(describe=describe)
    request = make_mocked_request("GET", f"/?service={service}", headers)
    with nullcontext() if is_used else pytest.raises(AccessDeniedError):
        await _describe(backend, request, parse_reference(image))
    assert [it.args[1] for it in describe.await_args_list[1:]] == ["stored"] * is_used
