"""What readers of services and objects share: Docker's JSON without what is empty (pure)."""

from __future__ import annotations

import shlex

from cluster.compose.merge import as_mapping
from cluster.compose.tree import YamlNode

Json = dict[str, object]

STACK_LABEL = "com.docker.stack.namespace"
"""By this label both clients know what belongs to a stack."""
IMAGE_LABEL = "com.docker.stack.image"


def scoped(stack: str, name: str) -> str:
    """Return the cluster's name of something in a stack."""
    return f"{stack}_{name}"


def non_empty(**fields: object) -> Json:
    """Return the fields that say something: no null, false, 0, and nothing empty."""
    return {key: value for key, value in fields.items() if value}


def texts(node: YamlNode) -> list[YamlNode]:
    """Return one text, or a list of them, as a list."""
    if isinstance(node.value, list):
        return node.value
    return [] if node.is_null else [node]


def words(node: YamlNode) -> list[str]:
    """Return a command: a list as it is, a line split as a shell does."""
    if isinstance(node.value, list):
        return [item.text() for item in node.value]
    try:
        return shlex.split(node.text())
    except ValueError as error:
        raise node.error(f"no command line: {error}") from None


def labels(node: YamlNode) -> dict[str, str]:
    """Return labels from a mapping or a list."""
    return {key: value.text() for key, value in as_mapping(node, "=").entries().items()}
