"""The access policies that restrict the callers of a service (pure).

`hivewire.allow` lists names, which need not exist yet. Each name stands for the first of these that
exists, so that nothing can gain access by taking the name of a service:

1. The service of that name in the same stack, such as `shop_api` for `api`.
2. The service with exactly that name.
3. The guest with that name.

Standalone containers never match, because their names are not unique in the cluster. Neither do
aliases and hostnames.

Source: decision 0038.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import dataclass

from cluster.model.labels import STACK_LABEL
from cluster.model.service import Service, ServiceSpec
from cluster.model.task import Task, is_standalone


@dataclass(frozen=True, slots=True)
class AccessPolicy:
    """The callers that a service admits, as sorted lowercase names."""

    services: tuple[str, ...] = ()
    """Full service names, including the service's own."""
    guests: tuple[str, ...] = ()

    def admits(self, name: str, *, is_standalone: bool, is_guest: bool) -> bool:
        """Return whether a task may connect.

        Args:
            name: The name of the task's service, container or guest.
            is_standalone: Whether the task belongs to no service.
            is_guest: Whether the task is a guest.
        """
        if is_standalone:
            return is_guest and name.lower() in self.guests
        return name.lower() in self.services


def service_names(services: Iterable[Service]) -> frozenset[str]:
    """Return the lowercase names of `services`, as `access_policy` expects them."""
    return frozenset(service.spec.name.lower() for service in services)


def access_policy(spec: ServiceSpec, existing: Container[str]) -> AccessPolicy | None:
    """Return the callers that a service admits, or None if it admits all.

    Args:
        spec: The service's validated spec.
        existing: The lowercase names of all services in the cluster.
    """
    names = spec.settings.allowed_names
    if names is None:
        return None
    stack = spec.labels.get(STACK_LABEL, "").lower()
    services, guests = {spec.name.lower()}, list[str]()
    for name in names:
        sibling = f"{stack}_{name}" if stack else name
        # Names of missing services are included, because their last tasks may still be stopping.
        services.add(sibling)
        if sibling not in existing:
            services.add(name)
            if name not in existing:
                guests.append(name)
    return AccessPolicy(tuple(sorted(services)), tuple(guests))


def may_call(caller: Task, service: Service, services: Iterable[Service]) -> bool:
    """Return whether a service's policy admits a task. They must also share a network.

    Args:
        caller: A replica, a standalone container or a guest.
        service: The destination.
        services: All services in the cluster.
    """
    policy = access_policy(service.spec, service_names(services))
    return policy is None or policy.admits(
        caller.service_name, is_standalone=is_standalone(caller), is_guest=caller.guest is not None
    )
