"""Defines the services whose image changes only on request (pure)."""

from __future__ import annotations

from cluster.model.service import ServiceSpec
from cluster.model.volume import has_own_data


def keeps_image(spec: ServiceSpec, *, is_bound: bool) -> bool:
    """Return whether a service's replicas have data of their own, which a new version may convert.

    Args:
        spec: The service's spec.
        is_bound: Whether a volume is bound to the service's name. The spec does not show all of
            them, such as that of an image's `VOLUME`.
    """
    settings = spec.settings
    if spec.mode.is_global or settings.shares_volumes or settings.node_bound is False:
        return False
    return is_bound or has_own_data(spec.task, settings)
