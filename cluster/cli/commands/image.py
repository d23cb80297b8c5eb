"""`hivewire image`: manages this node's image store."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime

import click

from cluster.cli.terminal.options import client, format_option, list_options
from cluster.cli.terminal.output import (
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
from cluster.cli.terminal.values import filters as parse_filters
from cluster.client.api import segment
from cluster.client.errors import CliError, for_each
from cluster.client.json_object import JsonObject, decode
from cluster.model.units import human_size

_HEADERS = {
    "Repository": "REPOSITORY", "Tag": "TAG", "ImageID": "IMAGE ID", "Created": "CREATED",
    "Size": "SIZE",
}  # fmt: skip
_LAYER_STEPS = {"Pulling fs layer": 0, "Extracting": 1, "Pull complete": 2}
_NONE = "<none>"
_ALGORITHM = "sha256:"


@click.group()
def image() -> None:
    """Manage this node's images.

    Nodes pull images when tasks need them, and remove images that have been unused for a week.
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
    """Download an image from a registry."""
    is_tagged = ":" in name.rpartition("/")[2]
    query = {"fromImage": name if is_tagged else f"{name}:latest"}
    with (
        client().stream("/images/create", query, method="POST") as response,
        progress_display() as draw,
    ):
        summary = show_pull(map(decode, response), draw)
    for line in summary:
        echo(line)


def show_pull(messages: Iterable[JsonObject], draw: DrawBars | None) -> list[str]:
    """Display the progress of an image pull.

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
            total = len(_LAYER_STEPS) - 1 if status in _LAYER_STEPS else 0
            text = f"{human_size(received_bytes)} downloaded" if received_bytes else status
            bars[label, bool(received_bytes)] = (label, _LAYER_STEPS.get(status, 0), total, text)
            draw(list(bars.values()))
        elif not received_bytes:
            echo(f"{label}: {status}")
    return summary


@image.command()
@click.argument("names", nargs=-1, required=True, metavar="IMAGE...", help="Image names or IDs.")
@format_option
def inspect(*, names: tuple[str, ...], style: str) -> None:
    """Display detailed information on one or more images."""
    daemon = client()
    show_objects([daemon.get(f"/images/{segment(name)}/json") for name in names], style)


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
