"""Runs the demo. Images come from a registry on loopback, so no internet access is needed."""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

from cluster.images.skopeo import REGISTRIES_CONF
from deploy.demo.local_cluster import run
from deploy.demo.registry.images import missing_requirement
from deploy.demo.registry.server import running_registry, write_registries_conf


def _main() -> int:
    if missing_requirement():
        return run()  # skips the step that needs an image
    with running_registry() as registry, tempfile.NamedTemporaryFile("w", suffix=".conf") as conf:
        write_registries_conf(Path(conf.name), registry.address)
        Path(conf.name).chmod(0o644)
        os.environ[REGISTRIES_CONF] = conf.name
        return run()


if __name__ == "__main__":
    sys.exit(_main())
