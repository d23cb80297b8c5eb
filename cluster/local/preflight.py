"""Checks that this host can run a local cluster, before anything is created."""

from __future__ import annotations

import os
import shutil
import subprocess

from dataplane.kernel.preflight import user_namespace_error
from dataplane.kernel.rules.nftables import find_nft

NAMESPACE_OPTIONS = ("--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child")
"""Options of unshare(1) for the namespaces that contain a local cluster."""
_PACKAGES = {"ip": "iproute2", "unshare": "util-linux"}
_PRIVILEGES = (
    "A local cluster needs CAP_SYS_ADMIN and CAP_NET_ADMIN, which a container lacks by "
    "default. "
    'Start the container with `docker run --privileged` (in devcontainer.json: "privileged": '
    "true), or run hivewire on a Linux host or VM, where root is not required"
)


def unmet_requirement() -> str:
    """Return the first unmet host requirement and its remedy, or an empty string if none."""
    for program, package in _PACKAGES.items():
        if shutil.which(program) is None:
            return f"{program} is not on PATH: install the package {package}"
    if find_nft() is None:
        return "nftables is missing: install the package nftables"
    is_rootless = os.geteuid() != 0
    command = ["unshare", *NAMESPACE_OPTIONS, *(["--map-root-user"] if is_rootless else [])]
    command += ["ip", "link", "set", "lo", "up"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if not done.returncode:
        return ""
    if is_rootless and (problem := user_namespace_error()):
        return problem
    return f"failed to set up a network namespace ({done.stderr.strip()}). {_PRIVILEGES}"
