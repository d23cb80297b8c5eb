"""Exports of PostgreSQL, MariaDB and SQLite under writes show one moment, and disturb no client."""

import logging
import re
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.prerequisites import program, requires
from tests.system.applications.archives import export_stack, redirected, restore_stack
from tests.system.applications.images import MARIADB, POSTGRES
from tests.system.applications.lab import running_lab
from tests.system.applications.shop import DATABASES, SERVICES, Shop

RESTORES = 20

logger = logging.getLogger(__name__)
pytestmark = [requires(program("psql"), program("mariadb")), pytest.mark.timeout(1800)]


@pytest.fixture
def shop() -> Generator[Shop]:
    with running_lab(POSTGRES, MARIADB, workers=1) as lab:
        made = Shop(lab["m1"], "shop", 8000)
        made.deploy()
        made.create_tables()
        yield made


def test_each_restore_is_intact_and_shows_one_moment(shop: Shop, tmp_path: Path) -> None:
    manager, archive = shop.manager, tmp_path / "shop.tar"
    copy = Shop(manager, "copy", 9000)
    tasks = shop.task_ids()
    for number in range(RESTORES):
        with shop.writing() as acknowledged:
            rows = acknowledged()
            pause_s = export_stack(manager, shop.name, archive)
        restore_stack(manager, copy.name, archive)
        if number == 0:
            copy.deploy()
        copy.wait_until_serving()
        assert copy.faults(rows) == []
        assert shop.task_ids() == tasks
        logger.info("restore %d: %d rows, pause %.2f s", number, len(rows["postgres"]), pause_s)


def test_check_finds_rows_without_files_if_the_volumes_are_exported_one_by_one(
    shop: Shop, tmp_path: Path
) -> None:
    """Without a common pause, each volume is intact, and the stack is not."""
    manager = shop.manager
    with shop.writing() as acknowledged:
        for service in reversed(SERVICES):
            redirected(manager, f"volume export shop_{service} >", tmp_path / service)
            rows = acknowledged()
    for service in SERVICES:
        node = "m1" if service == "files" else "w1"
        redirected(manager, f"volume restore -f --node {node} copy_{service} <", tmp_path / service)
    copy = Shop(manager, "copy", 9000)
    copy.deploy()
    faults = "\n".join(copy.faults(rows))
    for database in DATABASES:
        assert re.search(rf"{database} has \d+ rows without a file", faults)
        assert f"{database} has lost" in faults
