"""Runs the demo. Images come from a registry on loopback, so no internet access is needed."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from cluster.images.distribution.host_settings import REGISTRIES_CONF
from deploy.demo.local_cluster import run
from deploy.demo.registry.images import missing_requirement
from deploy.demo.registry.server import running_registry, write_registries_conf


def _are_namespaces_denied() -> bool:
    if shutil.which("unshare") is None:
        return False  # the real demo names the missing program
    user = ["--user", "--map-root-user"] if os.geteuid() else []
    command = ["unshare", *user, "--net", "true"]
    return subprocess.run(command, capture_output=True, check=False).returncode != 0


def _main() -> int:
    if not os.environ.get("HIVEWIRE_REAL_DEMO") and _are_namespaces_denied():
        command = [sys.executable, "-m", "deploy.demo.simulated_cluster"]
        return subprocess.call(command, env=os.environ | {"PYTHONHASHSEED": "0"})
    if missing_requirement():
        return run()  # skips the step that needs an image
    with running_registry() as registry, tempfile.NamedTemporaryFile("w", suffix=".conf") as conf:
        write_registries_conf(Path(conf.name), registry.address)
        Path(conf.name).chmod(0o644)
        os.environ[REGISTRIES_CONF] = conf.name
        return run()


if __name__ == "__main__":
    sys.exit(_main())
