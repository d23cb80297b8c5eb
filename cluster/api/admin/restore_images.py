"""Gives the services of a restore the images that have written their data."""

from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import replace

import msgspec

from cluster.api.admin.volume_transfers import IMAGE_PATH, ImageRequest
from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.http.lookup import find_node, find_service
from cluster.api.http.node_client import NodeApi
from cluster.api.local_images.pinning import find_local, resolve_local, with_local_image
from cluster.api.local_images.tags import LocalNames
from cluster.control.restores.plan import RestorePlan
from cluster.formats.engine_api.fields import as_object
from cluster.formats.images.reference import is_same_tag, parse_reference
from cluster.formats.volumes.stack_archive import StackManifest
from cluster.model.errors import ConflictError
from cluster.model.label_names import IMAGE_LABEL
from cluster.model.service import ServiceSpec
from cluster.model.syntax.text import loggable
from cluster.state.changes import PutService
from cluster.state.snapshot import Snapshot

_OUTPUT_CHARS_MAX = 300


async def load_image(
    backend: StoreLocalAndRemote, image: str, chunks: AsyncIterator[bytes]
) -> None:
    """Load one of the archive's images on this manager, which the other nodes fetch it from."""
    node = NodeApi(backend, find_node(backend.snapshot(), backend.membership().node or ""))
    async with node.request("POST", "/images/load?quiet=1", chunks, "application/x-tar") as body:
        output = (await node.read_untrusted(body)).decode(errors="replace")
    if await find_local(backend, parse_reference(image).pinned) is None:
        raise ConflictError(f"failed to load {image}: {loggable(output[-_OUTPUT_CHARS_MAX:])}")


async def pull_images(
    backend: StoreLocalAndRemote, plan: RestorePlan, manifest: StackManifest
) -> None:
    """Pull the images that a plan brings back from registries, before any task is stopped."""
    snapshot = backend.snapshot()
    needed = {(it.service, it.node) for copy in plan.copies for it in copy.bindings}
    for name, node in sorted(needed):
        image = plan.images.get(name)
        if image is None or image in manifest.images:
            continue
        if resolve_local(parse_reference(image), snapshot, {}):
            continue
        auth = find_service(snapshot, name).spec.task.registry_auth
        try:
            await NodeApi(backend, find_node(snapshot, node)).post(
                IMAGE_PATH, ImageRequest(image, auth)
            )
        except ConflictError as error:
            raise ConflictError(
                f"the data of {name} was written by {image}, but {error}. To use the current "
                "image instead, add --keep-images"
            ) from error


def with_images(
    snapshot: Snapshot, images: Mapping[str, str], local: LocalNames, now: float
) -> Iterator[PutService]:
    """Yield the changes that give services other images.

    They lose their previous spec, because a rollback would start the data under another version.
    """
    for service in snapshot.services.values():
        if image := images.get(service.spec.name):
            spec = with_local_image(_with_image(service.spec, image), snapshot, local)
            meta = replace(service.meta, updated_at=now)
            changed = replace(service, spec=spec, previous_spec=None, rebalance=None, meta=meta)
            yield PutService(changed, expect=service.meta.version)


def _with_image(spec: ServiceSpec, image: str) -> ServiceSpec:
    labels = spec.labels
    if IMAGE_LABEL in labels and not is_same_tag(labels[IMAGE_LABEL], image):
        # Otherwise, the next deployment would take this for the image that its file names.
        labels = labels | {IMAGE_LABEL: image.partition("@")[0]}
    document = as_object(msgspec.json.decode(spec.docker)) or {}
    template = as_object(document.get("TaskTemplate")) or {}
    template["ContainerSpec"] = {**(as_object(template.get("ContainerSpec")) or {}), "Image": image}
    return replace(
        spec,
        labels=labels,
        task=replace(spec.task, image=image, is_image_local=False),
        docker=msgspec.json.encode(
            {**document, "Labels": labels, "TaskTemplate": template}
        ).decode(),
    )
