"""`hivewire image`: manages this node's image store."""

import sys
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import urlencode

import click

from cluster.client.connection.api import segment
from cluster.client.errors import CliError, for_each
from cluster.client.stack.images.image_source import STANDARD_INPUT
from cluster.client.stack.images.logins import login_header
from cluster.client.stack.images.upload import upload_images
from cluster.client.terminal.options import client, format_option, list_options
from cluster.client.terminal.output import (
    Bar,
    DrawBars,
    Table,
    echo,
    progress_display,
    short,
    show,
    show_objects,
    time_fields,
)
from cluster.client.terminal.output_file import output_file
from cluster.client.terminal.values import filters as parse_filters
from cluster.formats.engine_api.json_object import JsonObject, decode
from cluster.model.syntax.units import human_size

_HEADERS = {
    "Repository": "REPOSITORY", "Tag": "TAG", "ImageID": "IMAGE ID", "Created": "CREATED",
    "Size": "SIZE",
}  # fmt: skip
_LAYER_STEPS = {
    "Pulling fs layer": 0, "Extracting": 1, "Pull complete": 2,
    "Preparing": 0, "Pushing": 1, "Pushed": 2,
}  # fmt: skip
_CHUNK_BYTES = 1024 * 1024
_NONE = "<none>"
_ALGORITHM = "sha256:"


@click.group()
def image() -> None:
    """Manage this node's images.

    Nodes pull images when tasks need them, and remove images that have been unused for a week. A
    loaded image is kept as long as it has a tag.
    """


@image.command("ls")
@list_options
def list_images(*, filters: tuple[str, ...], style: str, quiet: bool, no_trunc: bool) -> None:
    """List images."""
    images = client().get("/images/json", {"filters": parse_filters(filters)}).items()
    rows = [row for item in images for row in _rows(item, is_full=no_trunc)]
    show(Table(_HEADERS, rows), style, quiet=quiet)


def _rows(item: JsonObject, *, is_full: bool) -> list[dict[str, str]]:
    """Return one row for each tag of an image, or a single row if it is untagged."""
    identifier = item.text("Id")
    digests = dict(name.split("@", 1) for name in item.texts("RepoDigests"))
    names = [name.rpartition(":") for name in item.texts("RepoTags")]
    created = datetime.fromtimestamp(item.number("Created"), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    return [
        {
            "ID": identifier if is_full else short(identifier.removeprefix(_ALGORITHM)),
            "ImageID": identifier if is_full else short(identifier.removeprefix(_ALGORITHM)),
            "Repository": repository,
            "Tag": tag,
            "Digest": digests.get(repository, _NONE),
            **time_fields("Created", created),
            "Size": human_size(item.number("Size")),
        }
        for repository, _, tag in names or [(next(iter(digests), _NONE), "", _NONE)]
    ]


@image.command()
@click.argument("name", help="Image reference: NAME, NAME:TAG or NAME@DIGEST.")
def pull(*, name: str) -> None:
    """Download an image from a registry.

    Uses the credentials that `docker login` or `podman login` has saved on this computer.
    """
    is_tagged = ":" in name.rpartition("/")[2]
    query = {"fromImage": name if is_tagged else f"{name}:latest"}
    headers = login_header(name, is_expected=False)
    with (
        client().stream("/images/create", query, method="POST", headers=headers) as response,
        progress_display() as draw,
    ):
        summary = show_pull(map(decode, response), draw)
    for line in summary:
        echo(line)


def show_pull(messages: Iterable[JsonObject], draw: DrawBars | None) -> list[str]:
    """Display the progress of an image pull or push.

    Args:
        messages: Progress messages from the daemon.
        draw: Function that draws progress bars. If None, plain lines are printed instead.

    Returns:
        The summary lines, such as the image's digest. The caller prints them below the progress
        bars.

    Raises:
        CliError: If a message reports an error.
    """
    bars: dict[tuple[str, bool], Bar] = {}
    summary: list[str] = []
    for message in messages:
        if error := message.text("error"):
            raise CliError(error)
        label, status = message.text("id"), message.text("status")
        received_bytes = message.number("progressDetail.current")
        if not label:
            summary.append(status)
        elif draw:
            total = max(_LAYER_STEPS.values()) if status in _LAYER_STEPS else 0
            text = f"{human_size(received_bytes)} downloaded" if received_bytes else status
            bars[label, bool(received_bytes)] = (label, _LAYER_STEPS.get(status, 0), total, text)
            draw(list(bars.values()))
        elif not received_bytes:
            echo(f"{label}: {status}")
    return summary


@image.command()
@click.argument("name", help="Image reference: NAME or NAME:TAG.")
@click.option("-a", "--all-tags", is_flag=True, help="Push all tags of the repository.")
@click.option("-q", "--quiet", is_flag=True, help="Do not show the progress.")
def push(*, name: str, all_tags: bool, quiet: bool) -> None:
    """Upload an image from this node to a registry.

    Uses the credentials that `docker login` or `podman login` has saved on this computer.
    """
    is_tagged = ":" in name.rpartition("/")[2]
    if is_tagged and all_tags:
        raise click.UsageError("a tag cannot be used with --all-tags")
    query = None if is_tagged or all_tags else {"tag": "latest"}
    path, headers = f"/images/{segment(name)}/push", login_header(name)
    with (
        client().stream(path, query, method="POST", headers=headers) as response,
        progress_display(quiet=quiet) as draw,
    ):
        summary = show_pull(map(decode, response), (lambda _: None) if quiet else draw)
    for line in [name] if quiet else filter(None, summary):
        echo(line)


@image.command()
@click.option(
    "-i",
    "--input",
    "source",
    type=click.Path(exists=True, allow_dash=True, path_type=Path),
    default="-",
    help="Archive or OCI layout directory to read instead of standard input.",
)
@click.option(
    "-t",
    "--tag",
    "tags",
    multiple=True,
    help="Name the image, instead of the archive's names. Of several images, load only those "
    "with these tags.",
)
@click.option("-q", "--quiet", is_flag=True, help="Do not show the progress.")
def load(*, source: Path, tags: tuple[str, ...], quiet: bool) -> None:
    """Load images from a Docker archive, an OCI archive or an OCI layout.

    Sends only the layers that the node does not have. The archive may be compressed with gzip,
    zstd, bzip2 or xz. Services can use a tag only after you name it, with --tag or `image tag`.
    """
    if source == STANDARD_INPUT and sys.stdin.isatty():
        raise click.UsageError("no archive to load: use --input or redirect standard input")
    for loaded in upload_images(client(), source, tags, quiet=quiet):
        for line in [f": {name}" for name in loaded.names] or [f" ID: {loaded.id}"]:
            echo(f"Loaded image{line}")


@image.command()
@click.argument("names", nargs=-1, required=True, metavar="IMAGE...", help="Image names or IDs.")
@click.option(
    "-o",
    "--output",
    type=click.Path(dir_okay=False, path_type=Path),
    help="File to write instead of standard output.",
)
def save(*, names: tuple[str, ...], output: Path | None) -> None:
    """Save images to a tar archive, which is both a Docker archive and an OCI archive."""
    if output is None and sys.stdout.isatty():
        raise click.UsageError("refusing to write an archive to a terminal: use --output")
    path = "/images/get?" + urlencode({"names": names}, doseq=True)
    with output_file(output) as file, client().stream(path) as response:
        while chunk := response.read(_CHUNK_BYTES):
            file.write(chunk)


@image.command()
@click.argument("names", nargs=-1, required=True, metavar="IMAGE...", help="Image names or IDs.")
@format_option
def inspect(*, names: tuple[str, ...], style: str) -> None:
    """Display detailed information on one or more images."""
    daemon = client()
    show_objects([daemon.get(f"/images/{segment(name)}/json") for name in names], style)


@image.command()
@click.argument("source", help="Image name or ID.")
@click.argument("target", help="New name: NAME or NAME:TAG.")
def tag(*, source: str, target: str) -> None:
    """Give an image another name, or confirm the name that an archive gave it."""
    client().post(f"/images/{segment(source)}/tag", {"repo": target})


@image.command("rm")
@click.argument("names", nargs=-1, required=True, metavar="IMAGE...", help="Image names or IDs.")
@click.option("-f", "--force", is_flag=True, help="Remove the tag even if tasks use the image.")
def remove(*, names: tuple[str, ...], force: bool) -> None:
    """Remove one or more images.

    Removes the given tags. An image is deleted when its last tag is removed.
    """
    daemon = client()

    def delete(name: str) -> None:
        removed = daemon.delete(f"/images/{segment(name)}", {"force": "true"} if force else None)
        _print_removed(removed.items())

    for_each(names, delete)


def _print_removed(removed: list[JsonObject]) -> None:
    for item in removed:
        for word in ("Untagged", "Deleted"):
            if name := item.text(word):
                echo(f"{word}: {name}")


@image.command()
@click.option(
    "-a", "--all", "is_all", is_flag=True, help="Remove all unused images, not just untagged ones."
)
@click.option("-f", "--force", is_flag=True, help="Do not prompt for confirmation.")
def prune(*, is_all: bool, force: bool) -> None:
    """Remove unused images.

    By default, only untagged images are removed.
    """
    kind = "all images" if is_all else "all untagged images"
    if not force:
        click.confirm(f"Delete {kind} that no task uses?", abort=True)
    query = {"filters": {"dangling": ["false" if is_all else "true"]}}
    pruned = client().post("/images/prune", query)
    _print_removed(pruned.items("ImagesDeleted"))
    echo(f"Total reclaimed space: {human_size(pruned.number('SpaceReclaimed'))}")
