"""Asks the cluster for the reasons why a planned stack deployment would fail."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from http import HTTPStatus

from cluster.cli.stack.images import NODE_TIMEOUT_S, ImageResolver
from cluster.cli.stack.progress import remedy_for
from cluster.cli.terminal.output import echo
from cluster.client.api import Client, segment
from cluster.client.errors import ApiError, CliError, without_grpc_status
from cluster.client.json_object import JsonObject
from cluster.compose.fields import Json
from cluster.compose.plan import StackAction, StackChange
from cluster.model.syntax.text import printable


class Outcome(Enum):
    """The effect of a finding on the deployment."""

    REJECTED = auto()
    """The manager would reject the request."""
    BLOCKED = auto()
    """A changed service could not start until the nodes or the registry change."""
    WARNING = auto()


@dataclass(frozen=True, slots=True)
class Finding:
    """A predicted error or warning for one step of a deployment."""

    change: StackChange
    outcome: Outcome
    text: str


def predict(
    daemon: Client, stack: str, steps: Sequence[tuple[StackChange, Json]], images: ImageResolver
) -> Iterator[Finding]:
    """Yield the errors and warnings that a deployment would have. This changes nothing.

    Args:
        daemon: Client for a manager.
        stack: Stack name.
        steps: The changes in order, each with the body of its request.
        images: The resolver that has pinned the services' images.
    """
    sent = [
        {"Action": it.action, "Kind": it.kind, "Name": it.name, "Spec": body} for it, body in steps
    ]
    try:
        results = daemon.post("/hivewire/stacks/trial", body={"Stack": stack, "Steps": sent})
    except ApiError as error:
        if error.status != HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            raise
        echo(f"warning: failed to predict the result: {error.reason}", err=True)
        return
    for (change, body), result in zip(steps, results.items(), strict=False):
        if reason := result.text("Error"):
            yield Finding(change, Outcome.REJECTED, without_grpc_status(reason))
        yield from (Finding(change, Outcome.WARNING, it) for it in result.texts("Warnings"))
        is_changed = change.action is not StackAction.UNCHANGED
        obstacles = [_explained(result.text("Unplaced"), change.name)]
        if is_changed:
            obstacles += _missing_sources(daemon, result)
            refusal = images.refusal(body, is_new=change.action is StackAction.CREATE)
            obstacles.append(_explained(refusal, change.name))
        for text in filter(None, obstacles):
            yield Finding(change, Outcome.BLOCKED if is_changed else Outcome.WARNING, text)


def _explained(error: str, service: str = "", *, is_on_no_node: bool = False) -> str:
    return "\n  ".join([error, *remedy_for(error, service, is_on_no_node=is_on_no_node)])


def volume_exists(daemon: Client, name: str) -> bool:
    """Return whether a volume is bound, or is on a node that responds."""
    if any(it.text("Name") == name for it in daemon.get("/hivewire/volume-bindings").items()):
        return True
    for node in daemon.get("/nodes").items():
        path = f"/hivewire/nodes/{segment(node.text('ID'))}/volumes/{segment(name)}"
        try:
            if daemon.with_timeout(NODE_TIMEOUT_S).find(path) is not None:
                return True
        except CliError as error:
            hostname = node.text("Description.Hostname")
            echo(printable(f"warning: node {hostname} may have volume {name}: {error}"), err=True)
    return False


def _missing_sources(daemon: Client, result: JsonObject) -> Iterator[str]:
    """Yield an error for each bind source that is missing on a node that would need it."""
    needed, bounded = result.texts("BindSources"), daemon.with_timeout(NODE_TIMEOUT_S)
    nodes = result.fields("Nodes") if needed else {}
    lacking: dict[str, list[str]] = {}
    for node, name in nodes.items():
        with suppress(CliError):  # a node that does not answer may still have the paths
            path = f"/hivewire/nodes/{segment(node)}/hivewire/missing-paths"
            missing = bounded.post(path, body={"Paths": needed}).texts("Paths")
            for source in set(needed).intersection(missing):
                lacking.setdefault(source, []).append(str(name))
    for source, names in sorted(lacking.items()):
        yield missing_source_error(source, names, len(nodes))


def missing_source_error(source: str, lacking: Sequence[str], eligible_count: int) -> str:
    """Return the error and the remedy for a bind source that some of the eligible nodes lack."""
    is_on_no_node = len(lacking) == eligible_count
    scope = "on any eligible node" if is_on_no_node else "on some nodes"
    error = f"bind source path does not exist {scope} ({', '.join(sorted(lacking))}): {source}"
    return _explained(error, is_on_no_node=is_on_no_node)
