"""Generates the label reference from the declarations in `cluster.model.labels`."""

from collections.abc import Iterator

from cluster.model.labels import NETWORK_LABELS, NODE_LABELS, SERVICE_LABELS
from docs.generate.markdown import paragraph

_INTRODUCTION = """
# Labels

Settings that Docker Swarm does not have are labels, so that every Docker client can set them.

```sh
hivewire service update --label-add hivewire.stop-delay=20s web
```

In a Compose file, service labels belong under `deploy.labels`. The `labels` key directly under the
service sets container labels, where these settings are rejected.

```yaml
services:
  web:
    image: nginx
    deploy:
      labels:
        hivewire.https: app.example.com
        hivewire.https.port: "80"
```

The prefix `hivewire.` is reserved. An unknown service or network label with this prefix is
rejected, and the error suggests the closest name.
[Durations](configuration.md#durations-and-sizes) are at most 24 hours, unless stated otherwise.

The guides to [HTTPS](../guides/https.md), [HTTP routing](../guides/https.md#route-by-path),
[volumes](../guides/volumes.md) and [availability](../guides/availability.md) show the labels in
use.
"""


def blocks() -> Iterator[str]:
    """Yield the blocks of the page."""
    yield _INTRODUCTION
    kinds = {"Service": SERVICE_LABELS, "Network": NETWORK_LABELS, "Node": NODE_LABELS}
    for kind, labels in kinds.items():
        yield f"## {kind} labels"
        for label in sorted(labels, key=lambda it: it.name):
            yield f"### `{label.name}`"
            yield paragraph(label.meaning)
            yield f"- Value: {label.syntax.values}\n- Default: {label.default}"
