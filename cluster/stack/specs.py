"""Reads fields of service specs in Docker's JSON (pure)."""

from __future__ import annotations

from cluster.client.json_object import JsonObject

CONTAINER = "TaskTemplate.ContainerSpec"


def image_of(spec: JsonObject) -> str:
    """Return the image reference of a service spec."""
    return spec.text(f"{CONTAINER}.Image")
