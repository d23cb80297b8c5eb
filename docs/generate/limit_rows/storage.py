"""The limits and timers of volumes, exports and images."""

from cluster.aio import storage
from cluster.api.admin import export_passes, exports, restore_upload, stack_restores, volume_helpers
from cluster.client.stack.images import build, logins
from cluster.control.restores import steps
from cluster.control.volumes import moves
from cluster.formats.images import archive, tar_file
from cluster.formats.volumes import pause, stack_archive
from cluster.images import inventory, registry
from cluster.images.distribution import responses
from cluster.images.peers import fetch, keeper, manifests
from cluster.linux import free_space
from cluster.model import local_image
from cluster.node.manager import backup_schedule, image_copies
from cluster.node.member import open_requests
from cluster.volumes import archive as volume_archive
from cluster.volumes import snapshot, store
from docs.generate.limit_rows import Sections, duration, size

SECTIONS: Sections = {
    "Volumes, exports and restores": [
        ("Time until a disk counts as hung", duration(storage.PROBE_TIMEOUT_S)),
        ("Attempt to mount an NFS or CIFS volume", duration(store.MOUNT_TIMEOUT_S)),
        (
            "Pause of an export",
            duration(pause.PAUSE_S),
            f"`--max-pause` allows up to {duration(pause.PAUSE_S_MAX)}.",
        ),
        ("Age up to which a changed file is read in a pause", duration(2 * snapshot.SETTLE_S)),
        (
            "Last changes of a volume in an export or move",
            size(snapshot.CAPTURE_BYTES_MAX),
            f"An export tries up to {export_passes.CAPTURES_MAX} pauses.",
        ),
        (
            "Memory for copying a volume",
            size(snapshot.MEMORY_BYTES_MAX),
            "It grows with the number and the size of the files.",
        ),
        ("Volumes in a stack's export", stack_archive.STREAMS_MAX),
        ("Volumes that a node copies or restores at once", volume_helpers.HELPERS_MAX),
        ("Export whose client reads nothing", duration(exports.STALLED_S), "Then it fails."),
        (
            "Restore whose client sends nothing",
            duration(restore_upload.UPLOAD_IDLE_S),
            "Then it fails.",
        ),
        (
            "Data that the target of a move writes",
            (
                f"{volume_archive.WRITTEN_RATIO_MAX} times the volume's size, and "
                f"{size(volume_archive.WRITTEN_SLACK_BYTES)}"
            ),
        ),
        (
            "Free space that unpacking leaves",
            f"{size(free_space.SPARE_BYTES_MIN)} and {free_space.SPARE_INODES_MIN:,} inodes",
        ),
        (
            "Lock of a move or `volume restore` whose manager has failed",
            duration(moves.LEASE_S),
            f"It needs a leader to expire. A stack's upload has {duration(steps.LEASE_S)}.",
        ),
        (
            "Wait for an earlier `stack restore`",
            duration(stack_restores.EARLIER_WAIT_S),
            "Then the new one takes over.",
        ),
        (
            "Wait for a dependency after `stack restore`",
            duration(steps.START_TIMEOUT_S),
            "Then the service starts anyway.",
        ),
        (
            "Wait of a CA rotation for exports, restores and moves",
            duration(open_requests.TRANSFER_HOLD_S),
            "Then those that still run fail.",
        ),
        ("Retry of a backup to `backup-dir`", duration(backup_schedule.RETRY_S)),
    ],
    "Registries and stored images": [
        ("Wait for a credential helper", duration(logins.HELPER_TIMEOUT_S)),
        ("Wait for a registry's response", duration(registry.RESPONSE_S)),
        (
            "The same, if a stored image or another node can be used",
            duration(registry.SILENT_S),
            (
                f"After a silence, it is {duration(registry.STILL_SILENT_S)} for the next "
                f"{duration(registry.SILENCE_KEPT_S)}."
            ),
        ),
        (
            "Retries of a request to a registry",
            len(responses.BACKOFF_S),
            f"A rate limit that lasts over {duration(responses.WAIT_S_MAX)} is an error.",
        ),
        ("Search for a manifest on other nodes", duration(manifests.SEARCH_TIMEOUT_S)),
        (
            "Slowest transfer of an image from another node",
            f"{size(fetch.PACES[-1].size_bytes)} in {duration(fetch.PACES[-1].window_s)}",
            "Faster nodes are tried first.",
        ),
        (
            "Time for which an unused image is kept",
            duration(inventory.KEEP_S),
            (
                f"On a disk that is over {inventory.DISK_FULL_RATIO:.0%} full, it is "
                f"{duration(inventory.KEEP_WHEN_FULL_S)}, and layer archives are deleted."
            ),
        ),
        (
            "Wait of a deployment for a built image's second copy",
            duration(build.COPY_TIMEOUT_S),
            "Then it warns and succeeds.",
        ),
        (
            "Wait for a node to fetch its copy of an image",
            duration(image_copies.ARRIVAL_S),
            "Then a further node is assigned.",
        ),
        ("Interval at which copies are verified", duration(keeper.VERIFY_S)),
        ("Reserved names of removed local images", local_image.RESERVED_TAGS_MAX),
        ("Manifests and indexes in an image archive", archive.DOCUMENTS_MAX),
        (
            "Decompressed size of an image archive",
            f"{tar_file.EXPANSION_MAX} times its size, and {size(tar_file.EXPANSION_FREE_BYTES)}",
            f"Sparse files may add {size(tar_file.EXPANSION_FREE_BYTES)}.",
        ),
    ],
}
