"""The mark of a service that was written for Compose, and its health start period (pure).

The mark is a service label, because adding one replaces no task, and older nodes ignore it.

Source: `docs/design/deployments.md`.
"""

from collections.abc import Mapping

DEFAULTS_LABEL = "com.docker.stack.defaults"
COMPOSE = "compose"
START_PERIOD_S = 300.0
"""Compose never stops an unhealthy container, so its files set a short start period, or none."""


def has_compose_defaults(labels: Mapping[str, object]) -> bool:
    """Return whether a service with these labels was deployed without a `deploy` section."""
    return labels.get(DEFAULTS_LABEL) == COMPOSE


def default_start_period_s(labels: Mapping[str, object]) -> float:
    """Return the minimum start period of a service with these labels."""
    return START_PERIOD_S if has_compose_defaults(labels) else 0.0
