"""Reads fields of service specs and volume bindings in the API's JSON (pure)."""

from __future__ import annotations

from cluster.client.json_object import JsonObject

CONTAINER = "TaskTemplate.ContainerSpec"


def image_of(spec: JsonObject) -> str:
    """Return the image reference of a service spec."""
    return spec.text(f"{CONTAINER}.Image")


def bound_service(binding: JsonObject) -> str:
    """Return the name of the service to which a volume is bound. Its `Owner` is `SERVICE.SLOT`."""
    return binding.text("Owner").rpartition(".")[0]
