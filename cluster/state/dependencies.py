"""Reads the `depends_on` of a stack's services from its latest release (pure)."""

from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.releases.stop_order import DependsOn, recorded_depends_on
from cluster.model.label_names import STACK_LABEL
from cluster.model.stack.release import RELEASE_LABEL
from cluster.state.snapshot import Snapshot


def depends_on_of(snapshot: Snapshot, stack: str) -> DependsOn:
    """Return the recorded dependencies of a stack. One that Docker's client deployed has none."""
    return recorded_depends_on(
        JsonObject({"Spec": {"Labels": config.labels}})
        for config in snapshot.files.values()
        if config.labels.get(STACK_LABEL) == stack and RELEASE_LABEL in config.labels
    )
