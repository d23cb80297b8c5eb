"""Decides which labels tie a volume to a stack (pure).

`stack rm --volumes` selects volumes by `STACK_LABEL`, and a deployment finds a service's data by
the other labels of Docker's stacks. Invariant: a volume has them only while it holds the data of
that stack alone.
"""

from collections.abc import Mapping

from cluster.model.label_names import STACK_LABEL

OWNER_PREFIXES = ("com.docker.stack.", "com.docker.compose.")


def labels_after_use(
    labels: Mapping[str, str], stack: str, declared: Mapping[str, str]
) -> dict[str, str]:
    """Return a volume's labels after a stack has mounted it, or has declared it external.

    Args:
        labels: The volume's current labels.
        stack: Name of that stack, or "" for a service or container without one.
        declared: The labels in the stack's declaration. An external volume has none.
    """
    is_own = STACK_LABEL in declared and labels.get(STACK_LABEL) == stack
    if not stack or is_own:
        return dict(labels)
    return {key: value for key, value in labels.items() if key != STACK_LABEL}


def labels_of_copy(exported: Mapping[str, str], replaced: Mapping[str, str]) -> dict[str, str]:
    """Return the labels of an export, but with the owner of the volume that it replaces.

    Args:
        exported: The labels in the archive.
        replaced: The labels of the replaced volume. If there is none, the copy has no owner.
    """
    kept = {key: value for key, value in exported.items() if not key.startswith(OWNER_PREFIXES)}
    return kept | {key: value for key, value in replaced.items() if key.startswith(OWNER_PREFIXES)}
