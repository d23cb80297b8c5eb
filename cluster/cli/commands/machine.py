"""`hivewire machine`: turns a machine with ssh into a node of this cluster, and back.

Both commands look at the machine and the cluster before each step, so they can be run again after
any failure.

Invariant: a new node gets neither tasks nor a vote before its links are checked. Only a member can
measure them, so it joins as a paused worker; the managers' token is never sent. A machine is
not trusted to name its own node: it must prove the ID before that node is promoted or removed.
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
from cluster.model.labels import drain_timeout_s, stop_delay_s

UNCHECKED = "hivewire.unchecked"
"""Label of a node that `add` has paused; a node that an operator has paused stays so."""
WAIT_S, POLL_S = 60.0, 0.2
DRAIN_MARGIN_S = 300.0
"""Time to replace the tasks that were stopped at their drain timeout."""
LINK_CHECKS_MAX, LINK_PAUSE_S = 3, 1.0
"""A new node and the others need a moment before their links can be measured."""
UPDATES_MAX = 5
"""Attempts to change a node whose own reports change its version meanwhile."""
_NOT_REMOVED = "reports no membership, so no node was removed: check `hivewire node ls`"
_TERMINAL_STATES = frozenset({"complete", "shutdown", "failed", "rejected", "remove", "orphaned"})

_Function = TypeVar("_Function", bound=Callable[..., Any])


def _ssh_options(function: _Function) -> _Function:
    for option in (
        click.option("--sudo-password-stdin", is_flag=True, help="sudo's password is on stdin."),
        click.option("-o", "--ssh-option", multiple=True, metavar="KEY=VALUE",
                     help="An option of ssh, such as Port=2222; may be repeated."),
        click.option("-i", "--identity", type=click.Path(exists=True, dir_okay=False),
                     help="The private key for ssh."),
        click.argument("destination", metavar="[USER@]HOST"),
    ):  # fmt: skip
        function = option(function)
    return function


@click.group()
def machine() -> None:
    """Add and remove machines over ssh."""


@machine.command()
@click.option(
    "--package",
    default="",
    metavar="FILE|DIR|URL",
    help="The deb, a directory of them, or an https URL, in which {python} and {arch} are "
    "replaced. Without it, hivewire must be installed there.",
)
@click.option("--manager", is_flag=True, help="Make it a manager.")
@click.option("--join-addr", default="", metavar="HOST[:PORT]", help="Where it joins. [this node]")
@click.option("--advertise-addr", default="", help="Address that other nodes use: IP, interface.")
@click.option("--listen-addr", default="0.0.0.0:2377", help="Address to listen on.")
@click.option("--data-path-addr", default="", help="Address for the overlay's traffic.")
@click.option("-f", "--force", is_flag=True, help="Go on although a check finds trouble.")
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
    """Install hivewire on a machine, check it, and join it to this manager's cluster.

    Run again, it does what is left to do; with a newer package, it upgrades the node.
    """
    if package:
        packages.check_source(package)
    daemon = client()
    token = daemon.get("/swarm").text("JoinTokens.Worker")
    with _connect(destination, identity, ssh_option, from_stdin=sudo_password_stdin) as remote:
        is_installed = host.has_hivewire(remote)
        if not is_installed and not package:
            raise remote.failure("has no hivewire: give --package; `make package` builds them")
        node = _node_of(daemon, remote) if is_installed else ""
        if package:
            host.install(remote, package)
        node = node or _node_of(daemon, remote)  # an earlier installation may have left its state
        checked: list[JsonObject] = []
        if not node:
            checked = host.run_doctor(remote)
            _report(remote, checked, "has not joined", force=force)
            address = join_addr or _inspect(daemon, _own_id(daemon)).text("ManagerStatus.Addr")
            members = _node_ids(daemon)
            host.join(remote, token, [
                "--availability=pause", f"--advertise-addr={advertise_addr}",
                f"--listen-addr={listen_addr}", f"--data-path-addr={data_path_addr}", "--", address,
            ])  # fmt: skip
            node = _node_of(daemon, remote)
            if not node or node in members:
                raise remote.failure(f"invalid node ID {node!r}: expected the ID of a new node")
            _update(daemon, node, Labels={UNCHECKED: ""})
            print_step(remote, f"joined at {address}")
        if manager:
            _verify_identity(daemon, remote, node)
        _admit(daemon, remote, node, checked, force=force)
        if manager:
            _set_role(daemon, remote, node, "manager")
        _summarize(remote, _inspect(daemon, node))


@machine.command("rm")
@click.option("-v", "--volumes", is_flag=True, help="Delete the machine's volumes, too.")
@click.option(
    "--timeout",
    type=duration_ns,
    metavar="DURATION",
    help="How long its tasks may take to run elsewhere. Default: their drain timeout plus 5m.",
)
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Ignore bound volumes, and do not wait until its tasks run elsewhere.",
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
    """Drain a machine, take it out of the cluster, and uninstall hivewire.

    For a machine that is gone: `hivewire node rm --force`.
    """
    daemon = client()
    daemon.get("/swarm")  # only a manager answers
    with _connect(destination, identity, ssh_option, from_stdin=sudo_password_stdin) as remote:
        if not host.has_hivewire(remote):
            print_step(remote, "has no hivewire: nothing to do")
            print_step(remote, _NOT_REMOVED)
            return
        if node := _node_of(daemon, remote):
            if node == _own_id(daemon):
                raise remote.failure("is the manager that this command talks to: use another one")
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
    """Print the nonces that this node has received. `add` and `rm` run this over SSH."""
    for challenge in client().get("/hivewire/challenges").items():
        echo(challenge.text("Nonce"))


def _connect(
    destination: str, identity: str | None, options: Sequence[str], *, from_stdin: bool
) -> AbstractContextManager[RemoteShell]:
    def ask_password() -> str:
        if from_stdin:
            return sys.stdin.readline().rstrip("\n")
        if not sys.stdin.isatty():
            raise CliError(f"{destination}: sudo wants a password: give --sudo-password-stdin")
        return str(click.prompt(f"[sudo] password on {destination}", hide_input=True, err=True))

    arguments = [word for option in options for word in ("-o", option)]
    return connect(destination, arguments + (["-i", identity] if identity else []), ask_password)


def _node_of(daemon: Client, remote: RemoteShell) -> str:
    """Return the machine's id in this cluster; empty: it is in none. Raise if it is in another."""
    swarm = host.membership(remote)
    state, node = swarm.text("LocalNodeState"), swarm.text("NodeID")
    if state == "inactive":
        return ""
    if node not in _node_ids(daemon):
        raise remote.failure(
            "is in another cluster, or was removed from this one: "
            "`hivewire swarm leave --force` there stops its tasks and frees it"
        )
    return node


def _node_ids(daemon: Client) -> set[str]:
    return {node.text("ID") for node in daemon.get("/nodes").items()}


def _verify_identity(daemon: Client, remote: RemoteShell, node: str) -> None:
    """Raise Failure unless the machine holds the session of `node` (see `api.challenges`)."""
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
                return ""  # the body is the node's, and is not read
        except ApiError as error:
            if error.status == HTTPStatus.SERVICE_UNAVAILABLE:  # its daemon may just have started
                return unproven(error.reason)
            raise remote.failure(unproven(f"{error.reason} (is its release older?)")) from error

    _wait(remote, deliver, WAIT_S)
    if nonce not in remote.attempt("hivewire machine challenges").output.split():
        raise remote.failure(unproven("it did not receive the nonce that was sent to that node"))


def _admit(
    daemon: Client, remote: RemoteShell, node: str, checked: Sequence[JsonObject], *, force: bool
) -> None:
    """Check a member's links, and let a new one take tasks; checked: findings printed before."""
    _wait(remote, lambda: _unready(daemon, remote, node), WAIT_S)
    found = _check_links(daemon, remote)
    for _ in range(LINK_CHECKS_MAX - 1):
        if _has_failed_check(found) or not any("bytes pass" in each.text("Text") for each in found):
            time.sleep(LINK_PAUSE_S)
            found = _check_links(daemon, remote)
    labels = _inspect(daemon, node).fields("Spec.Labels")
    is_new = labels.pop(UNCHECKED, None) is not None
    printed = [finding.raw() for finding in checked]
    found = [finding for finding in found if finding.raw() not in printed]
    _report(remote, found, "stays paused" if is_new else "is a node with trouble", force=force)
    if is_new:
        _update(daemon, node, Availability="active", Labels=labels)


def _unready(daemon: Client, remote: RemoteShell, node: str) -> str:
    """Return why a node does not work yet; empty: it does."""
    # After an upgrade, the managers' word alone may be about the daemon before.
    state = host.membership(remote).text("LocalNodeState")
    if state == "active":
        state = _inspect(daemon, node).text("Status.State")
    return "" if state == "ready" else f"the node is {state}: run `hivewire doctor` there"


def _check_links(daemon: Client, remote: RemoteShell) -> list[JsonObject]:
    """Return the doctor's findings, but those about nodes that are down for everybody."""
    nodes = daemon.get("/nodes").items()
    ready = {n.text("Description.Hostname") for n in nodes if n.text("Status.State") == "ready"}
    down = {n.text("Description.Hostname") for n in nodes} - ready
    return [finding for finding in host.run_doctor(remote) if finding.text("Node") not in down]


def _has_failed_check(findings: Sequence[JsonObject]) -> bool:
    return any(finding.text("Verdict") == "trouble" for finding in findings)


def _report(
    remote: RemoteShell, findings: Sequence[JsonObject], outcome: str, *, force: bool
) -> None:
    """Print findings; raise with `outcome` if there is trouble."""
    for finding in findings:
        verdict, check, node, text = map(finding.text, ("Verdict", "Check", "Node", "Text"))
        print_step(remote, f"  {verdict:7} {node}, {check}: {text}")
    if _has_failed_check(findings) and not force:
        raise remote.failure(f"{outcome}. Fix the trouble above and run this again, or add --force")


def _summarize(remote: RemoteShell, node: JsonObject) -> None:
    name, availability = node.text("Description.Hostname"), node.text("Spec.Availability")
    print_step(
        remote, f"is the {node.text('Spec.Role')} {name} ({node.text('ID')}), {availability}"
    )
    if availability != "active":
        print_step(
            remote, f"`hivewire node update --availability active {name}` lets it take tasks"
        )


def _set_role(daemon: Client, remote: RemoteShell, node: str, role: str) -> None:
    def unchanged() -> str:
        votes = _inspect(daemon, node).text("ManagerStatus.Reachability")
        is_done = votes == "reachable" if role == "manager" else not votes
        return "" if is_done else f"the node is no {role} yet: run `hivewire doctor` here and there"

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
            f"holds the volumes {', '.join(volumes)}. Move them to another node with "
            "`hivewire volume move` (docs/guides/volumes.md). --force removes the machine and leaves "
            "their tasks pending; the data is deleted only with --volumes"
        )


def _drain_wait_s(daemon: Client, node: str) -> float:
    """Return how long the drain of a node may take, given the labels of its services."""
    tasks = daemon.get("/tasks", {"filters": {"node": [node]}}).items()
    used = {task.text("ServiceID") for task in tasks}
    label_sets = [
        {key: str(value) for key, value in service.fields("Spec.Labels").items()}
        for service in daemon.get("/services").items()
        if service.text("ID") in used
    ]
    longest_s = max((drain_timeout_s(it) + stop_delay_s(it) for it in label_sets), default=0.0)
    return longest_s + DRAIN_MARGIN_S


def _undrained(daemon: Client, node: str) -> str:
    """Return which task still runs on a node, or has no running successor; empty: none."""
    own = daemon.get("/tasks", {"filters": {"node": [node]}}).items()
    own = [task for task in own if task.text("ServiceID")]  # a drain stops no other containers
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
        f"task {task.text('ID')} is still {task.text('Status.State')}: {why}. --force removes the "
        f"machine all the same; `hivewire node update --availability active {node}` ends the drain"
    )


def _wait(remote: RemoteShell, obstacle: Callable[[], str], timeout_s: float) -> None:
    """Return once `obstacle` names none; a refusal, as during an election, is one."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            found = obstacle()
        except ApiError as error:
            found = error.reason
        if not found:
            return
        if time.monotonic() > deadline:
            raise remote.failure(f"after {timeout_s:g} s, {found}")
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
