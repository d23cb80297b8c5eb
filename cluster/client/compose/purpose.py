"""Records in a service's spec whether its Compose file declares a one-off task (pure).

Source: `docs/design/deployments.md`.
"""

from typing import cast

from cluster.client.compose.dependencies import Condition, Dependencies, as_job
from cluster.client.compose.fields import Json
from cluster.client.compose.service import with_compose_defaults
from cluster.client.compose.tree import YamlNode
from cluster.model.stack.purpose import PURPOSE_LABEL, Purpose, purpose_of


def with_purpose(
    spec: Json, node: YamlNode, dependencies: Dependencies, *, is_compose: bool
) -> Json:
    """Return the final spec of a service, which has the purpose that its file declares.

    The spec gets `PURPOSE_LABEL` only if the rest of it would imply another purpose. Any other spec
    thus stays equal to the one that `docker stack deploy` sends.

    Args:
        spec: The result of `read_service`, without any default.
        node: The service's definition.
        dependencies: Those of all services of the stack.
        is_compose: Whether it gets Compose's defaults instead of Swarm's.
    """
    name = str(spec["Name"])
    awaited = {own[name].condition for own in dependencies.values() if name in own}
    if Condition.COMPLETED in awaited:
        return as_job(spec)
    final = with_compose_defaults(spec, node) if is_compose else spec
    # `spec` has no default yet, so its restart condition is a declaration.
    recorded = Purpose.SERVER if Condition.HEALTHY in awaited else Purpose.ONE_OFF
    declared = _purpose(_labeled(spec, recorded))
    unlabeled = _labeled(final, None)
    return unlabeled if _purpose(unlabeled) is declared else _labeled(final, declared)


def _labeled(spec: Json, purpose: Purpose | None) -> Json:
    """Return a spec with this value of the label, or without it, whatever the file has set."""
    labels = dict(cast("Json", spec["Labels"]))
    labels.pop(PURPOSE_LABEL, None)
    if purpose is not None:
        labels[PURPOSE_LABEL] = purpose.value
    return {**spec, "Labels": labels}


def _purpose(spec: Json) -> Purpose:
    sections = cast("dict[str, Json]", spec)
    policy = cast("Json", sections["TaskTemplate"].get("RestartPolicy", {}))
    return purpose_of(
        sections["Labels"],
        str(policy.get("Condition", "")),
        is_job=not {"ReplicatedJob", "GlobalJob"}.isdisjoint(sections["Mode"]),
        has_ports="Ports" in sections["EndpointSpec"],
    )
