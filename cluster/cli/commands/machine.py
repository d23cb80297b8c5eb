"""`hivewire machine`: adds a host to the cluster over SSH, or removes it.

`machine add` and `machine rm` check the state of the host and the cluster before each step, so they
are safe to run again after a failure.

Invariants:

- A new node receives neither tasks nor a Raft vote before its connectivity to the other nodes is
  checked. Only a cluster member can run that check. The host therefore joins as a paused worker,
  and is activated or promoted afterward. The manager join token is never sent to the host.
- A host could claim another node's ID. Before a node is promoted or removed, a random value (nonce)
  is therefore sent to that node through the cluster, and the host must repeat it over SSH.
"""

from __future__ import annotations

import secrets
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from http import HTTPStatus
from typing import Any, TypeVar

import click

from cluster.cli.commands.node import remove_node
from cluster.cli.commands.volume import BINDINGS_PATH
from cluster.cli.provision import host, packages
from cluster.cli.provision.host import print_step
from cluster.cli.provision.ssh import RemoteShell, connect
from cluster.cli.terminal.options import client
from cluster.cli.terminal.output import echo
from cluster.cli.terminal.values import duration_ns
from cluster.client.api import Client, segment
from cluster.client.errors import ApiError, CliError
from cluster.client.json_object import JsonObject
from cluster.model.label_syntax import read_labels
from cluster.model.labels import UNCHECKED_LABEL, ServiceSettings

WAIT_S, POLL_S = 60.0, 0.2
DRAIN_MARGIN_S = 300.0
"""Extra time that `machine rm` waits for a node to drain, beyond its services' drain timeout.

Tasks that are still on the node when the drain timeout expires are stopped. This margin gives their
replacements time to start on other nodes.
"""
LINK_CHECKS_MAX, LINK_PAUSE_S = 3, 1.0
"""Number of attempts to check a new node's connectivity, and the seconds between attempts.

The check is repeated because it may fail just after the node has joined.
"""
UPDATES_MAX = 5
"""Maximum number of attempts to update a node's spec through the API.

The API rejects an update if the node object has changed since it was read. That can happen whenever
the node reports its status, so the update is retried.
"""
_NOT_REMOVED = "the host reports no membership, so no node was removed: check `hivewire node ls`"
_TERMINAL_STATES = frozenset({"complete", "shutdown", "failed", "rejected", "remove", "orphaned"})

_Function = TypeVar("_Function", bound=Callable[..., Any])


def _ssh_options(function: _Function) -> _Function:
    for option in (
        click.option(
            "--sudo-password-stdin",
            is_flag=True,
            help="Read the sudo password from standard input.",
        ),
        click.option(
            "-o",
            "--ssh-option",
            multiple=True,
            metavar="KEY=VALUE",
            help="Option to pass to ssh, such as Port=2222. Repeatable.",
        ),
        click.option(
            "-i",
            "--identity",
            type=click.Path(exists=True, dir_okay=False),
            help="Private key file for SSH authentication.",
        ),
        click.argument(
            "destination",
            metavar="[USER@]HOST",
            help="SSH destination. The user must be root or be able to use sudo.",
        ),
    ):
        function = option(function)
    return function


@click.group()
def machine() -> None:
    """Add and remove hosts over SSH."""


@machine.command()
@click.option(
    "--package",
    default="",
    metavar="FILE|DIR|URL",
    help="Package to install: a deb file, a directory of deb files, or an HTTPS URL in "
    "which {python} and {arch} are substituted. If omitted, hivewire must "
    "already be installed on the host.",
)
@click.option("--manager", is_flag=True, help="Promote the new node to manager.")
@click.option(
    "--join-addr",
    default="",
    metavar="HOST[:PORT]",
    help="Address of the manager to join. Defaults to the connected manager's address.",
)
@click.option(
    "--advertise-addr",
    default="",
    help="Address advertised to other nodes (IP address or interface name).",
)
@click.option(
    "--listen-addr", default="0.0.0.0:2377", help="Listen address for cluster management traffic."
)
@click.option(
    "--data-path-addr", default="", help="Address or interface to use for overlay network traffic."
)
@click.option(
    "-f", "--force", is_flag=True, help="Continue even if a host or connectivity check fails."
)
@_ssh_options
def add(
    *,
    destination: str,
    package: str,
    manager: bool,
    join_addr: str,
    advertise_addr: str,
    listen_addr: str,
    data_path_addr: str,
    force: bool,
    identity: str | None,
    ssh_option: tuple[str, ...],
    sudo_password_stdin: bool,
) -> None:
    """Install hivewire on a host, check it, and join it to the swarm.

    Run this command against a manager. It is safe to repeat: completed steps are skipped, and a
    newer package upgrades the node.
    """
    if package:
        packages.check_source(package)
    daemon = client()
    token = daemon.get("/swarm").text("JoinTokens.Worker")
    with _connect(destination, identity, ssh_option, from_stdin=sudo_password_stdin) as remote:
        is_installed = host.has_hivewire(remote)
        if not is_installed and not package:
            raise remote.failure(
                "hivewire is not installed: specify --package (`make package` builds the packages)"
            )
        node = _node_of(daemon, remote) if is_installed else ""
        if package:
            host.install(remote, package)
        node = node or _node_of(daemon, remote)  # an earlier installation may have left its state
        checked: list[JsonObject] = []
        if not node:
            checked = host.run_doctor(remote)
            _report(remote, checked, "the host has not joined", force=force)
            address = join_addr or _inspect(daemon, _own_id(daemon)).text("ManagerStatus.Addr")
            members = _node_ids(daemon)
            host.join(remote, token, [
                "--availability=pause", f"--advertise-addr={advertise_addr}",
                f"--listen-addr={listen_addr}", f"--data-path-addr={data_path_addr}", "--", address,
            ])  # fmt: skip
            node = _node_of(daemon, remote)
            if not node or node in members:
                raise remote.failure(f"invalid node ID {node!r}: expected the ID of a new node")
            _update(daemon, node, Labels={UNCHECKED_LABEL: ""})
            print_step(remote, f"joined at {address}")
        if manager:
            _verify_identity(daemon, remote, node)
        _admit(daemon, remote, node, checked, force=force)
        if manager:
            _set_role(daemon, remote, node, "manager")
        _summarize(remote, _inspect(daemon, node))


@machine.command("rm")
@click.option("-v", "--volumes", is_flag=True, help="Also delete the host's volumes.")
@click.option(
    "--timeout",
    type=duration_ns,
    metavar="DURATION",
    help="Time to wait for the node to drain. Defaults to its services' drain timeout plus 5m.",
)
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help=(
        "Remove the node even if service replicas keep their volumes on it, and do not wait for "
        "it to drain."
    ),
)
@_ssh_options
def remove(
    *,
    destination: str,
    volumes: bool,
    timeout: int | None,
    force: bool,
    identity: str | None,
    ssh_option: tuple[str, ...],
    sudo_password_stdin: bool,
) -> None:
    """Drain a node, remove it from the swarm, and uninstall hivewire.

    If the host is no longer reachable, use `hivewire node rm --force` instead.
    """
    daemon = client()
    daemon.get("/swarm")  # fails unless the daemon is a manager
    with _connect(destination, identity, ssh_option, from_stdin=sudo_password_stdin) as remote:
        if not host.has_hivewire(remote):
            print_step(remote, "hivewire is not installed: nothing to do")
            print_step(remote, _NOT_REMOVED)
            return
        if node := _node_of(daemon, remote):
            if node == _own_id(daemon):
                raise remote.failure(
                    "cannot remove the manager that this command is connected to: use another "
                    "manager"
                )
            _verify_identity(daemon, remote, node)
            if not force:
                _check_no_bound_volumes(daemon, remote, node)
            _set_role(daemon, remote, node, "worker")
            _update(daemon, node, Availability="drain")
            if not force:
                print_step(remote, "draining")
                timeout_s = _drain_wait_s(daemon, node) if timeout is None else timeout / 1e9
                _wait(remote, lambda: _undrained(daemon, node), timeout_s)
            remote.run("hivewire swarm leave --force")
            remove_node(daemon, node, force=True)
            print_step(remote, f"node {node} has left the cluster")
        else:
            print_step(remote, _NOT_REMOVED)
        host.uninstall(remote, with_volumes=volumes)


@machine.command(hidden=True)
def challenges() -> None:
    """Print the random values (nonces) that were sent to this node to verify its identity.

    `machine add` and `machine rm` send a nonce to a node ID through the cluster, and then run this
    command over SSH. If the output contains the nonce, the SSH host is that node.
    """
    for challenge in client().get("/hivewire/challenges").items():
        echo(challenge.text("Nonce"))


def _connect(
    destination: str, identity: str | None, options: Sequence[str], *, from_stdin: bool
) -> AbstractContextManager[RemoteShell]:
    def ask_password() -> str:
        if from_stdin:
            return sys.stdin.readline().rstrip("\n")
        if not sys.stdin.isatty():
            raise CliError(f"{destination}: sudo requires a password: use --sudo-password-stdin")
        return str(click.prompt(f"[sudo] password on {destination}", hide_input=True, err=True))

    arguments = [word for option in options for word in ("-o", option)]
    return connect(destination, arguments + (["-i", identity] if identity else []), ask_password)


def _node_of(daemon: Client, remote: RemoteShell) -> str:
    """Return the host's node ID, or an empty string if it is not in a swarm.

    Raises:
        CliError: If the host belongs to another cluster, or was removed from this one.
    """
    swarm = host.membership(remote)
    state, node = swarm.text("LocalNodeState"), swarm.text("NodeID")
    if state == "inactive":
        return ""
    if node not in _node_ids(daemon):
        raise remote.failure(
            "the host is in another cluster, or was removed from this one. Run "
            "`hivewire swarm leave --force` on it, which also stops its tasks"
        )
    return node


def _node_ids(daemon: Client) -> set[str]:
    return {node.text("ID") for node in daemon.get("/nodes").items()}


def _verify_identity(daemon: Client, remote: RemoteShell, node: str) -> None:
    """Verify that the host holds the session of `node`, by sending a nonce to that node.

    Raises:
        CliError: If the nonce cannot be delivered, or the host does not report it.
    """
    nonce = secrets.token_hex(32)

    def unproven(cause: str) -> str:
        return (
            f"failed to prove that it is node {node}: {cause}. Find its ID in `hivewire node ls`, "
            "then use `hivewire node rm --force` or `hivewire node promote`"
        )

    def deliver() -> str:
        path = f"/hivewire/nodes/{segment(node)}/hivewire/challenges"
        try:
            with daemon.stream(path, {"nonce": nonce}, method="POST"):
                return ""  # the body is untrusted and is not read
        except ApiError as error:
            if error.status == HTTPStatus.SERVICE_UNAVAILABLE:  # its daemon may just have started
                return unproven(error.reason)
            raise remote.failure(unproven(error.reason)) from error

    _wait(remote, deliver, WAIT_S)
    if nonce not in remote.attempt("hivewire machine challenges").output.split():
        raise remote.failure(unproven("it did not receive the nonce that was sent to that node"))


def _admit(
    daemon: Client, remote: RemoteShell, node: str, checked: Sequence[JsonObject], *, force: bool
) -> None:
    """Check a member's connectivity and, if it is new, make it available for tasks.

    Findings in `checked` have already been printed and are not repeated.
    """
    _wait(remote, lambda: _unready(daemon, remote, node), WAIT_S)
    found = _check_links(daemon, remote)
    for _ in range(LINK_CHECKS_MAX - 1):
        if _has_failed_check(found) or not has_path_mtu(found):
            time.sleep(LINK_PAUSE_S)
            found = _check_links(daemon, remote)
    labels = _inspect(daemon, node).fields("Spec.Labels")
    is_new = labels.pop(UNCHECKED_LABEL, None) is not None
    printed = [finding.raw() for finding in checked]
    found = [finding for finding in found if finding.raw() not in printed]
    _report(
        remote, found, "the node stays paused" if is_new else "the node failed a check", force=force
    )
    if is_new:
        _update(daemon, node, Availability="active", Labels=labels)


def _unready(daemon: Client, remote: RemoteShell, node: str) -> str:
    """Return why a node is not ready, or an empty string if it is ready."""
    # After an upgrade, the managers' status may still describe the previous daemon.
    state = host.membership(remote).text("LocalNodeState")
    if state == "active":
        state = _inspect(daemon, node).text("Status.State")
    return "" if state == "ready" else f"the node is {state}: run `hivewire doctor` on it"


def _check_links(daemon: Client, remote: RemoteShell) -> list[JsonObject]:
    """Run `hivewire doctor` on the host, and drop the findings about services and down nodes."""
    nodes = daemon.get("/nodes").items()
    ready = {n.text("Description.Hostname") for n in nodes if n.text("Status.State") == "ready"}
    down = {n.text("Description.Hostname") for n in nodes} - ready
    return [it for it in host.run_doctor(remote) if it.text("Node") not in {"", *down}]


def has_path_mtu(findings: Sequence[JsonObject]) -> bool:
    """Return whether the findings of `hivewire doctor` include a path MTU measurement."""
    return any("bytes pass" in finding.text("Text") for finding in findings)


def _has_failed_check(findings: Sequence[JsonObject]) -> bool:
    return any(finding.text("Severity") == "error" for finding in findings)


def _report(
    remote: RemoteShell, findings: Sequence[JsonObject], outcome: str, *, force: bool
) -> None:
    """Print findings. Unless `force` is true, raise `CliError` with `outcome` if a check failed."""
    for finding in findings:
        severity, check, node, text = map(finding.text, ("Severity", "Check", "Node", "Text"))
        print_step(remote, f"  {severity:7} {node}, {check}: {text}")
    if _has_failed_check(findings) and not force:
        raise remote.failure(
            f"{outcome}. Fix the problems above and run this command again, or add --force"
        )


def _summarize(remote: RemoteShell, node: JsonObject) -> None:
    name, availability = node.text("Description.Hostname"), node.text("Spec.Availability")
    print_step(
        remote, f"is the {node.text('Spec.Role')} {name} ({node.text('ID')}), {availability}"
    )
    if availability != "active":
        print_step(
            remote,
            f"run `hivewire node update --availability active {name}` to let it accept tasks",
        )


def _set_role(daemon: Client, remote: RemoteShell, node: str, role: str) -> None:
    def unchanged() -> str:
        votes = _inspect(daemon, node).text("ManagerStatus.Reachability")
        is_done = votes == "reachable" if role == "manager" else not votes
        return "" if is_done else f"the node is not a {role} yet: run `hivewire doctor` on it"

    if _inspect(daemon, node).text("Spec.Role") != role:
        _update(daemon, node, Role=role)
        print_step(remote, "promoted" if role == "manager" else "demoted")
    _wait(remote, unchanged, WAIT_S)


def _check_no_bound_volumes(daemon: Client, remote: RemoteShell, node: str) -> None:
    volumes = sorted(
        f"{binding.text('Name')} ({binding.text('Owner')})"
        for binding in daemon.get(BINDINGS_PATH).items()
        if binding.text("NodeID") == node and binding.number("Slot")
    )
    if volumes:
        raise remote.failure(
            f"the host holds the volumes {', '.join(volumes)}. Move them to another node with "
            "`hivewire volume move`. --force removes the host and leaves their tasks "
            "pending; the "
            "data is deleted only with --volumes"
        )


def _drain_wait_s(daemon: Client, node: str) -> float:
    """Return the seconds to wait for a node to drain, based on its services' labels."""
    tasks = daemon.get("/tasks", {"filters": {"node": [node]}}).items()
    used = {task.text("ServiceID") for task in tasks}
    settings = [
        read_labels(
            ServiceSettings,
            {key: str(value) for key, value in service.fields("Spec.Labels").items()},
        )
        for service in daemon.get("/services").items()
        if service.text("ID") in used
    ]
    longest_s = max((it.drain_timeout_s + it.stop_delay_s for it in settings), default=0.0)
    return longest_s + DRAIN_MARGIN_S


def _undrained(daemon: Client, node: str) -> str:
    """Describe a task that blocks a node's drain, or return an empty string if it is drained.

    A task blocks the drain while it still runs on the node or its replacement is not yet running.
    """
    own = daemon.get("/tasks", {"filters": {"node": [node]}}).items()
    own = [task for task in own if task.text("ServiceID")]  # standalone containers keep running
    waiting = [task for task in own if task.text("Status.State") not in _TERMINAL_STATES]
    slots = {(task.text("ServiceID"), task.number("Slot")) for task in own if task.number("Slot")}
    if slots:  # successors come first, because they explain why an old task still runs
        waiting = [
            task
            for task in daemon.get("/tasks").items()
            if (task.text("ServiceID"), task.number("Slot")) in slots
            and task.text("DesiredState") not in _TERMINAL_STATES
            and task.text("Status.State") not in {"running", *_TERMINAL_STATES}
        ] + waiting
    if not waiting:
        return ""
    task = waiting[0]
    why = task.text("Status.Err") or task.text("Status.Message")
    return (
        f"task {task.text('ID')} is still {task.text('Status.State')}: {why}. Use --force to "
        "remove the host anyway, or cancel the drain with "
        f"`hivewire node update --availability active {node}`"
    )


def _wait(remote: RemoteShell, obstacle: Callable[[], str], timeout_s: float) -> None:
    """Poll `obstacle` until it returns an empty string, or raise `CliError` after `timeout_s`.

    API errors, such as those during a leader election, are retried.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            found = obstacle()
        except ApiError as error:
            found = error.reason
        if not found:
            return
        if time.monotonic() > deadline:
            raise remote.failure(f"timed out after {timeout_s:g} s: {found}")
        time.sleep(POLL_S)


def _update(daemon: Client, node: str, **changes: object) -> None:
    for attempts_left in reversed(range(UPDATES_MAX)):
        item = _inspect(daemon, node)
        query = {"version": str(item.number("Version.Index"))}
        try:
            daemon.post(f"/nodes/{segment(node)}/update", query, item.fields("Spec") | changes)
        except ApiError as error:
            if not attempts_left or "out of sequence" not in error.reason:
                raise
        else:
            return


def _inspect(daemon: Client, node: str) -> JsonObject:
    return daemon.get(f"/nodes/{segment(node)}")


def _own_id(daemon: Client) -> str:
    return daemon.get("/info").text("Swarm.NodeID")
