"""Detects the task features that this node supports and reports to the scheduler."""

import shutil

from cluster.model.node import Feature
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.container import RUNTIME
from cluster.runtime.id_map import has_user
from dataplane.kernel.encryption import can_encrypt

_UNPRIVILEGED_UID = 1000


def missing_programs() -> list[str]:
    """Return a warning if crun is not installed, or an empty list if it is."""
    if shutil.which(RUNTIME):
        return []
    text = f"this node cannot run container images: {RUNTIME} missing"
    return [f"{text} (install the package of that name, then restart the daemon)"]


def find_features(cgroups: Cgroups, *, is_rootless: bool) -> frozenset[Feature]:
    """Return the optional task features that this node supports.

    Args:
        cgroups: The hierarchies in which tasks get their cgroups.
        is_rootless: Whether the daemon runs in rootless mode; see `cluster.node.process.rootless`.
    """
    found = {
        Feature.LIMITS: cgroups.version != 0,
        Feature.USERS: has_user(_UNPRIVILEGED_UID),
        Feature.IMAGES: not missing_programs(),
        Feature.ENCRYPTION: can_encrypt(),
        Feature.CLEAR_NETWORKS: not is_rootless,
    }
    return frozenset(feature for feature, is_there in found.items() if is_there)
