"""What tasks can ask for on this machine: nodes report it, the scheduler reads it."""

from __future__ import annotations

import shutil

from cluster.images import skopeo
from cluster.model.node import Feature
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.container import RUNTIME
from cluster.runtime.id_map import has_user
from dataplane.kernel.encryption import can_seal

_UNPRIVILEGED_UID = 1000


def missing_programs() -> list[str]:
    """Return a sentence for people if container images cannot run here."""
    missing = [name for name in (RUNTIME, skopeo.PROGRAM) if shutil.which(name) is None]
    if not missing:
        return []
    text = f"this node runs no container images, only processes: {' and '.join(missing)} missing"
    return [f"{text} (install the package of that name, then restart the daemon)"]


def find_features(cgroups: Cgroups, *, is_rootless: bool) -> frozenset[Feature]:
    """Return what tasks may ask for here.

    cgroups: where theirs are made. is_rootless: see `node.rootless`.
    """
    found = {
        Feature.LIMITS: cgroups.version != 0,
        Feature.USERS: has_user(_UNPRIVILEGED_UID),
        Feature.IMAGES: not missing_programs(),
        Feature.ENCRYPTION: can_seal(),
        Feature.CLEAR_NETWORKS: not is_rootless,
    }
    return frozenset(feature for feature, is_there in found.items() if is_there)
