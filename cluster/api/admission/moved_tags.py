"""Refuses to give a stack's data another image under the same tag, unless that is asked for (pure).

`docker stack deploy` looks up every tag, so an edit of `web` also sends the latest `postgres:15`
for `db`, which may convert its data for good. These count as asking for it:

- a request that says so, as `service update --image` does;
- another `image` in the stack file, or a digest in it;
- the label `PULL_POLICY_LABEL`.

Invariant: the managers never store another digest than the one in the request.
"""

from __future__ import annotations

from collections.abc import Container, Iterator

from cluster.control.volumes.hidden_data import own_bindings
from cluster.images.reference import is_same_tag
from cluster.model.errors import FailedPreconditionError
from cluster.model.label_names import IMAGE_LABEL, PULL_POLICY_LABEL, STACK_LABEL
from cluster.model.local_image import digest_of
from cluster.model.service import Service
from cluster.model.syntax.text import short_image
from cluster.model.volume import keeps_image
from cluster.state.snapshot import Snapshot
from cluster.state.volumes import bindings_of

_FOLLOW = (
    f"To follow the tag in every deployment, add `{PULL_POLICY_LABEL}: always` to the "
    "`deploy.labels` of each service that names it"
)


def has_data(service: Service, snapshot: Snapshot) -> bool:
    """Return whether a service's replicas have data of their own, in a mount or a `VOLUME`."""
    return keeps_image(service.spec, is_bound=bool(own_bindings(service, snapshot)))


def check_moved_tag(service: Service, snapshot: Snapshot, peers: Container[str]) -> None:
    """Check a new or updated service, whose request does not itself ask for another image.

    Args:
        service: The service with its new spec.
        snapshot: The state before the request.
        peers: The services whose own requests the same deployment has passed through a trial.

    Raises:
        FailedPreconditionError: If data would get another image. The harmless remedy is first.
    """
    spec = service.spec
    if spec.labels.get(PULL_POLICY_LABEL) == "always":
        return
    stored = snapshot.services.get(service.id)
    if stored is None:
        _check_creation(service, snapshot)
        return
    old, new = stored.spec.task.image, spec.task.image
    written = spec.labels.get(IMAGE_LABEL)
    is_edited = written not in (None, stored.spec.labels.get(IMAGE_LABEL))
    if is_edited or STACK_LABEL not in stored.spec.labels or not _is_moved(old, new):
        return
    # Docker's client sends one service at a time, so a migration must not get ahead of its data.
    others = (it for it in _left_behind(stored, new, snapshot) if it.spec.name not in peers)
    for holder in (stored, *others):
        if has_data(holder, snapshot):
            tag = new.partition("@")[0]
            name = holder.spec.name
            raise FailedPreconditionError(
                f"{name} has data and runs {short_image(holder.spec.task.image)}, but this request "
                f"gives {spec.name} {_described(new)}."
                "\n  To keep the running images, use `docker stack deploy --resolve-image changed`."
                f"\n  To upgrade once, run `docker service update --image {tag} {name}`."
                f"\n  {_FOLLOW}"
            )


def _left_behind(stored: Service, image: str, snapshot: Snapshot) -> Iterator[Service]:
    """Yield the services of the same stack that would be left behind on the tag of `image`."""
    for other in snapshot.services.values():
        labels = other.spec.labels
        is_in_stack = labels.get(STACK_LABEL) == stored.spec.labels[STACK_LABEL]
        is_kept = labels.get(PULL_POLICY_LABEL) != "always" and "@" not in labels.get(
            IMAGE_LABEL, ""
        )
        if is_in_stack and is_kept and _is_moved(other.spec.task.image, image):
            yield other


def _check_creation(service: Service, snapshot: Snapshot) -> None:
    """Check a service that inherits data, as after `stack rm` or under a new name."""
    spec = service.spec
    is_from_tag = STACK_LABEL in spec.labels and "@" not in spec.labels.get(IMAGE_LABEL, "")
    if not is_from_tag or spec.settings.job_of or not has_data(service, snapshot):
        return
    last = _last_image(service, snapshot)
    if last and _is_moved(last, spec.task.image):
        raise FailedPreconditionError(
            f"the data of {spec.name} was last used by {short_image(last)}, but this request gives "
            f"it {_described(spec.task.image)}."
            f"\n  To keep that version, set `image: {last}`."
            f"\n  {_FOLLOW}"
        )


def _last_image(service: Service, snapshot: Snapshot) -> str:
    """Return the version of a new service's tag that has last used its data, or ""."""
    spec = service.spec
    written = (it.source for it in spec.task.mounts if not it.is_read_only)
    bindings = own_bindings(service, snapshot)
    bindings += (it for source in written for it in bindings_of(snapshot, source))
    # Slots that were scaled away may have an older version, and they have the highest numbers.
    images = (it.image for it in sorted(bindings, key=lambda it: it.slot))
    return next((it for it in images if is_same_tag(it, spec.task.image)), "")


def _is_moved(old: str, new: str) -> bool:
    """Return whether two references have the same tag, but may be different images."""
    return digest_of(old) != digest_of(new) and is_same_tag(old, new)


def _described(image: str) -> str:
    return short_image(image) if digest_of(image) else f"whichever image {image} is now"
