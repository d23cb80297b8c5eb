"""Helper process that decompresses or lists the untrusted archive on its standard input.

The helper has no capabilities, limited memory, and an empty, read-only directory as its root. It
can write only to the descriptors that it is given.
"""

import json
import os
import sys

from cluster.formats.images import tar_file
from cluster.linux.allowed_calls import file_filter
from cluster.linux.confinement import confine, image_root
from cluster.linux.free_space import exiting_if_disk_full


def main(directory: str, size_bytes_max: str, target: str = "") -> None:
    """Print the archive's `tar_file.Listing` as JSON or, if there is a `target`, decompress it.

    Args:
        directory: An empty directory.
        size_bytes_max: Limit on the size of the uncompressed content.
        target: Descriptor of the file for that content.
    """
    source = os.fdopen(sys.stdin.fileno(), "rb", closefd=False)
    keep = (int(target),) if target else ()
    confine(image_root(directory, is_read_only=True), 0, keep, seccomp=file_filter())
    try:
        if target:
            with exiting_if_disk_full(), os.fdopen(int(target), "wb") as file:
                file.writelines(tar_file.decompress(source, int(size_bytes_max)))
        else:
            listing = tar_file.list_files(source)
            json.dump({name: it for name, it in listing.items() if name.isprintable()}, sys.stdout)
    except tar_file.ArchiveError as error:
        sys.exit(f"invalid image archive: {error}")
    except OSError as error:
        sys.exit(f"failed to store image archive: {error.strerror}")
