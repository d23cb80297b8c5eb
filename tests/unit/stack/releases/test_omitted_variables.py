"""A deployment without its `.env` file takes no value from a service."""

from __future__ import annotations

import pytest

from tests.unit.stack.releases.test_releases import Shop, app, shop, write

__all__ = ["shop"]

REFUSAL = "release 1 had a value for DB_KEY, which is not set"
RAW = {"env_file": [{"path": "web.env", "format": "raw"}]}


@pytest.mark.parametrize(
    ("keys", "line"),
    [
        ({"environment": ["DB_KEY"]}, ""),
        ({"environment": {"DB_KEY": None}}, ""),
        ({"env_file": "web.env"}, "DB_KEY"),
        ({"env_file": "web.env"}, "URL=db://${DB_KEY}@db"),
        (RAW, "DB_KEY"),
    ],
)
async def test_inherited_variable_is_given_up_only_explicitly(
    shop: Shop, keys: dict[str, object], line: str
) -> None:
    write("web.env", f"{line}\nNEVER_SET\n")
    write(".env", "DB_KEY=secret\n")
    await shop.deploy(web=app(1, **keys))
    write(".env", "")
    assert REFUSAL in await shop.deploy(code=1, web=app(1, **keys))

    write(".env", "DB_KEY=\n")
    await shop.deploy(web=app(1, **keys))
    write(".env", "")
    await shop.deploy(web=app(1, **keys))


async def test_variable_is_recorded_by_a_deployment_that_changes_nothing(shop: Shop) -> None:
    await shop.deploy(web=app(1, environment={"KEY": "secret"}))
    web = app(1, environment={"KEY": "$DB_KEY"})
    write(".env", "DB_KEY=secret\n")
    await shop.deploy(web=web)
    assert len(await shop.history()) == 1

    write(".env", "")
    assert REFUSAL in await shop.deploy(code=1, web=web)
