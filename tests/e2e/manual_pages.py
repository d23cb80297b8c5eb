"""Follows the pages of the manual that start a local cluster."""

import re
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from cluster.formats.local_cluster import load
from cluster.images.distribution.host_settings import REGISTRIES_CONF
from cluster.local.lifecycle import stop
from deploy.demo.registry.server import Registry, write_registries_conf
from tests.e2e.lab import short_directory
from tests.support.daemon_logs import kept_on_failure
from tests.support.walkthrough import CHECKOUT, Walkthrough, missing_lines, walkthrough

DOCUMENTED_DIRECTORY = "/tmp/hive"  # noqa: S108
CLUSTER = short_directory()


@contextmanager
def following(page: str, registry: Registry, directory: Path) -> Generator[Walkthrough]:
    """Follow a page in an empty directory. The page must remove the cluster that it starts."""
    copy = directory / Path(page).name
    copy.write_text((CHECKOUT / page).read_text().replace(DOCUMENTED_DIRECTORY, str(CLUSTER)))
    (directory / ".venv").symlink_to(sys.prefix)
    conf = directory / "registries.conf"
    write_registries_conf(conf, registry.address)
    env = {REGISTRIES_CONF: str(conf), "TMPDIR": str(directory)}
    try:
        with kept_on_failure(CLUSTER), walkthrough(copy, directory, env) as reader:
            yield reader
        assert not CLUSTER.exists()
    finally:
        if CLUSTER.exists():
            stop(load(CLUSTER))


def _opening_session() -> list[str]:
    """Return the lines of the README's terminal session, which is an excerpt of its first stack."""
    (session,) = re.findall(r"(?s)```console\n(.*?)```", (CHECKOUT / "README.md").read_text())
    return str(session).splitlines()


def follow_readme(registry: Registry, directory: Path) -> None:
    """Deploy the README's first stack, and check that one of its replicas responds."""
    with following("README.md", registry, directory) as reader:
        reader.run("local up")
        reader.use_addresses_of(load(CLUSTER))
        commands = reader.remaining[0].commands.splitlines()
        output = reader.run("stack deploy")
        for line in _opening_session():
            if line.startswith("$ "):
                assert line.removeprefix("$ ") in commands
            else:
                assert not missing_lines(line, output), output
        assert (
            len(re.findall(r"shop_web\.\d +nginx:latest@\w+ +\w+ +Running +Running", output)) == 3
        )
        # The test images respond with their hostname, which is the beginning of the task ID.
        assert re.search(r"^[a-z0-9]{12}\s*Removed the local cluster", output, re.MULTILINE)
