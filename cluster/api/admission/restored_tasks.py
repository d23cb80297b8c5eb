"""Keeps the first deployment after a restore from repeating one-off tasks (pure).

A seed that had completed before the export could overwrite the restored data.
Source: `docs/design/volumes.md`.
"""

from cluster.formats.images.reference import is_same_tag
from cluster.model.label_names import PULL_POLICY_LABEL, STACK_LABEL
from cluster.model.local_image import digest_of
from cluster.model.service import ServiceSpec
from cluster.model.stack.purpose import Purpose
from cluster.state.restores import completed_image
from cluster.state.snapshot import Snapshot

COMPLETED_WARNING = (
    "it does not run, because it had completed on the restored data. If it has new work, "
    "such as migrations that are newer than the export, run `hivewire service update --force {}`"
)
TRIAL_WARNING = (
    "it may not run, because it had completed on the restored data, and a rebuild of its tag does "
    "not repeat it. The deployment then prints the command that runs it"
)


def image_at_completion(spec: ServiceSpec, snapshot: Snapshot) -> str | None:
    """Return the image with which a new one-off task had completed on restored data, if it had."""
    if spec.purpose is not Purpose.ONE_OFF or spec.is_scheduled:
        return None
    return completed_image(snapshot, spec.labels.get(STACK_LABEL, ""), spec.name)


def starts_completed(spec: ServiceSpec, snapshot: Snapshot, *, follows_image: bool) -> bool:
    """Return whether a new service has already done its work on its stack's restored data.

    Args:
        spec: The service's spec.
        snapshot: The state before its creation.
        follows_image: Whether its client says that it runs for each new image, as a migration does.
    """
    old = image_at_completion(spec, snapshot)
    if old is None:
        return False
    new = spec.task.image
    if old == new or (digest_of(old) and digest_of(old) == digest_of(new)):
        return True
    # A rebuild of the same source has another digest, so that alone does not show new code.
    if follows_image or spec.labels.get(PULL_POLICY_LABEL) == "always":
        return spec.task.is_image_local and is_same_tag(old, new)
    # Another stack builds it under another name.
    return spec.task.is_image_local or is_same_tag(old, new)
