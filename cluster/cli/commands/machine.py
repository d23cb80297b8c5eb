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

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, TypeVar

import click

from cluster.cli.commands.node import remove_node
from cluster.cli.commands.volume import BINDINGS_PATH
from cluster.cli.provision import drain, host, members, packages
from cluster.cli.provision.host import print_step
from cluster.cli.provision.ssh import RemoteShell, connect
from cluster.cli.terminal.options import client
from cluster.cli.terminal.output import echo
from cluster.cli.terminal.values import duration_ns
from cluster.client.api import Client
from cluster.client.errors import CliError
from cluster.client.json_object import JsonObject
from cluster.model.labels import UNCHECKED_LABEL

_NOT_REMOVED = "the host reports no membership, so no node was removed: check `hivewire node ls`"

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
        node = members.node_of(daemon, remote) if is_installed else ""
        if package:
            host.install(remote, package)
        node = node or members.node_of(
            daemon, remote
        )  # an earlier installation may have left its state
        checked: list[JsonObject] = []
        if not node:
            checked = host.run_doctor(remote)
            members.report(remote, checked, "the host has not joined", force=force)
            address = join_addr or members.inspect(daemon, members.own_id(daemon)).text(
                "ManagerStatus.Addr"
            )
            known = members.node_ids(daemon)
            host.join(remote, token, [
                "--availability=pause", f"--advertise-addr={advertise_addr}",
                f"--listen-addr={listen_addr}", f"--data-path-addr={data_path_addr}", "--", address,
            ])  # fmt: skip
            node = members.node_of(daemon, remote)
            if not node or node in known:
                raise remote.failure(f"invalid node ID {node!r}: expected the ID of a new node")
            members.update(daemon, node, Labels={UNCHECKED_LABEL: ""})
            print_step(remote, f"joined at {address}")
        if manager:
            members.verify_identity(daemon, remote, node)
        members.admit(daemon, remote, node, checked, force=force)
        if manager:
            members.set_role(daemon, remote, node, "manager")
        members.summarize(remote, members.inspect(daemon, node))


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
        if node := members.node_of(daemon, remote):
            if node == members.own_id(daemon):
                raise remote.failure(
                    "cannot remove the manager that this command is connected to: use another "
                    "manager"
                )
            members.verify_identity(daemon, remote, node)
            if not force:
                _check_no_bound_volumes(daemon, remote, node)
            members.set_role(daemon, remote, node, "worker")
            members.update(daemon, node, Availability="drain")
            if not force:
                print_step(remote, "draining")
                timeout_s = drain.timeout_s(daemon, node) if timeout is None else timeout / 1e9
                members.wait(remote, lambda: drain.obstacle(daemon, node), timeout_s)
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
