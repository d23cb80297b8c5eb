"""Checks that the services of one stack can share their HTTPS hostnames (pure).

The daemon's dry runs compare each service only with those that already exist.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from cluster.client.json_object import JsonObject
from cluster.compose.fields import Json
from cluster.model.errors import InvalidArgumentError
from cluster.model.https import Https, read_https
from cluster.model.sharing import claim_conflict, disagreement

_ANY_PORT = (1,)


def hostname_conflicts(services: Iterable[Json]) -> Iterator[tuple[str, str]]:
    """Yield (service name, message) for each service that conflicts with an earlier one."""
    earlier: dict[str, Https] = {}
    for service in map(JsonObject, services):
        labels = {key: str(value) for key, value in service.fields("Labels").items()}
        https = None
        with suppress(InvalidArgumentError):  # the dry run reports it
            https = read_https(labels, _ANY_PORT)
        if https is None:
            continue
        for name, other in earlier.items():
            if problem := claim_conflict(https, other, name) or disagreement(https, other, name):
                yield service.text("Name"), problem
        earlier[service.text("Name")] = https
