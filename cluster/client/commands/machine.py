"""`hivewire machine`: creates a cluster over SSH, and adds, upgrades and removes its hosts.

Each command checks the state of the host and the cluster before each step, so it is safe to run
again after a failure.

Invariants:

- A new node receives neither tasks nor a Raft vote before its connectivity to the other nodes is
  checked. Only a cluster member can run that check. The host therefore joins as a paused worker,
  and is activated or promoted afterward. The manager join token is never sent to the host.
- A host could claim another node's ID. Before a node is labeled, promoted or removed, a random
  value (nonce) is therefore sent to it through the cluster, and the host must repeat it over SSH.
- Packages go only from the client to a host, so no host can change what another one installs.
"""

import shlex
import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from cluster.client.commands.context import make_default
from cluster.client.commands.node import remove_node
from cluster.client.commands.swarm import address_options
from cluster.client.commands.volume import BINDINGS_PATH
from cluster.client.connection import contexts, fallback
from cluster.client.connection.api import Client
from cluster.client.connection.ssh_address import parse_ssh_address, url_of
from cluster.client.errors import CliError
from cluster.client.provision import drain, host, members, packages
from cluster.client.provision.host import print_step
from cluster.client.provision.ssh import RemoteShell, connect
from cluster.client.terminal.input_file import input_line
from cluster.client.terminal.options import client, context_name
from cluster.client.terminal.output import echo
from cluster.client.terminal.values import duration_ns, key_values
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.network import encryption_cost

_IN_A_CLUSTER = (
    "the host is already in a cluster, and was not changed. Connect to that cluster with `hivewire "
    "context create NAME ssh://USER@MANAGER`, or run `sudo hivewire swarm leave --force` on the "
    "host, which stops its tasks"
)
_NOT_REMOVED = "the host reports no membership, so no node was removed: check `hivewire node ls`"

_label_option = click.option(
    "--label",
    multiple=True,
    metavar="KEY=VALUE",
    help="Add or update a node label, such as zone=home. Repeatable.",
)


def _ssh_options[Function: Callable[..., Any]](function: Function) -> Function:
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


def _install_options[Function: Callable[..., Any]](function: Function) -> Function:
    function = click.option(
        "-f", "--force", is_flag=True, help="Continue even if a host or connectivity check fails."
    )(function)
    return click.option(
        "--package",
        default="",
        metavar="FILE|DIR|URL",
        help="Package to install: a deb file, a directory of deb files, or an HTTPS URL in "
        "which {arch} is substituted. By default, this client assembles a package of its own "
        "version, with an interpreter from conda-forge and libraries from PyPI.",
    )(function)


@click.group()
def machine() -> None:
    """Set up, upgrade and remove hosts over SSH."""


@machine.command()
@click.option("--context", "name", default="", help="Name of the new context. Defaults to HOST.")
@click.option(
    "--encrypt/--no-encrypt",
    default=True,
    help="Encrypt all overlay networks. Enabled by default, and cannot be changed later.",
)
@_label_option
@address_options
@_install_options
@_ssh_options
def init(
    *,
    destination: str,
    name: str,
    encrypt: bool,
    label: tuple[str, ...],
    package: str,
    force: bool,
    identity: str | None,
    ssh_option: tuple[str, ...],
    sudo_password_stdin: bool,
    **addresses: str,
) -> None:
    """Install hivewire on a host, and create a swarm with it as the first manager.

    Gives the SSH user access to the daemon, and saves a context that becomes hivewire's default.
    It is safe to repeat, and does not change a host that is in another cluster.
    """
    if any(click.get_current_context().find_root().params.values()):
        raise click.UsageError("`machine init` accepts no --host, and --context only after `init`")
    packages.check_source(package)
    entry = contexts.Manager("", url_of(destination), _ssh_arguments(identity, ssh_option))
    address = parse_ssh_address(entry.url)
    name = name or address.host.replace(":", "-")
    with _connect(destination, entry.ssh_options, from_stdin=sudo_password_stdin) as remote:
        if not _created_node(remote, name, entry.url, encrypt=encrypt):
            contexts.create(name, [entry])  # lets a later run recognize the cluster as its own
        host.install(remote, package)
        host.membership(remote)  # starts the daemon
        host.grant_access(remote, entry.ssh_options)
        if not _created_node(remote, name, entry.url, encrypt=encrypt):
            members.report(remote, host.run_doctor(remote), "no cluster was created", force=force)
            flags = [*_flags(addresses), "--encrypt" if encrypt else "--no-encrypt"]
            remote.run(f"hivewire swarm init {shlex.join(flags)} >/dev/null")
            print_step(remote, f"created an {'' if encrypt else 'un'}encrypted cluster")
            if encrypt:
                print_step(remote, encryption_cost())
        node = host.membership(remote).text("NodeID")
        contexts.remember(name, entry._replace(node=node))
        daemon = fallback.connect(name)
        members.wait(remote, lambda: members.unready(daemon, remote, node), members.WAIT_S)
        members.add_labels(daemon, node, key_values(label))
        members.summarize(remote, members.inspect(daemon, node))
    make_default(name)


@machine.command()
@click.option(
    "--manager",
    is_flag=True,
    help="Promote the node to manager, give the SSH user access, and add it to the context.",
)
@click.option(
    "--join-addr",
    default="",
    metavar="HOST[:PORT]",
    help="Address of the manager to join. Defaults to the connected manager's address.",
)
@_label_option
@address_options
@_install_options
@_ssh_options
def add(
    *,
    destination: str,
    package: str,
    manager: bool,
    join_addr: str,
    label: tuple[str, ...],
    force: bool,
    identity: str | None,
    ssh_option: tuple[str, ...],
    sudo_password_stdin: bool,
    **addresses: str,
) -> None:
    """Install hivewire on a host, check it, and join it to the swarm.

    Run this command against a manager. It is safe to repeat: completed steps are skipped, and a
    newer package upgrades the node.
    """
    packages.check_source(package)
    daemon, arguments = client(), _ssh_arguments(identity, ssh_option)
    if manager and context_name():
        parse_ssh_address(url_of(destination))  # the context must be able to store it
    token = daemon.get("/swarm").text("JoinTokens.Worker")
    with _connect(destination, arguments, from_stdin=sudo_password_stdin) as remote:
        node = members.node_of(daemon, remote) if host.has_hivewire(remote) else ""
        releases = members.other_releases(daemon, node)
        host.install(remote, package, other_releases=releases)
        node = node or members.node_of(daemon, remote)  # a removed package may have left its state
        if manager:
            host.grant_access(remote, arguments)
        checked: list[JsonObject] = []
        if not node:
            checked = host.run_doctor(remote)
            members.report(remote, checked, "the host has not joined", force=force)
            node = members.join(daemon, remote, token, join_addr, _flags(addresses))
        if manager or label:
            members.verify_identity(daemon, remote, node)
        members.add_labels(daemon, node, key_values(label))
        members.admit(daemon, remote, node, checked, force=force)
        if manager:
            members.set_role(daemon, remote, node, "manager")
            if name := context_name():
                contexts.remember(name, contexts.Manager(node, url_of(destination), arguments))
        members.summarize(remote, members.inspect(daemon, node))
        members.warn_of_two_managers(daemon, remote)


@machine.command()
@_install_options
@_ssh_options
def upgrade(
    *,
    destination: str,
    package: str,
    force: bool,
    identity: str | None,
    ssh_option: tuple[str, ...],
    sudo_password_stdin: bool,
) -> None:
    """Install this client's version on a node, and wait until it works again.

    Its tasks keep running. Upgrade one node at a time, managers first.
    Until the last node is upgraded, --package can return a node to the previous release.
    """
    packages.check_source(package)
    daemon, arguments = client(), _ssh_arguments(identity, ssh_option)
    with _connect(destination, arguments, from_stdin=sudo_password_stdin) as remote:
        if host.has_cluster_state(remote) and not host.try_start(remote):
            # The package was removed, or its daemon fails to start.
            # Without a daemon, the host's node is unknown, so the releases of all nodes count.
            releases = members.other_releases(daemon, node="")
            host.install(remote, package, other_releases=releases)
        if not host.has_hivewire(remote) or not (node := members.node_of(daemon, remote)):
            raise remote.failure(
                "the host is not in the cluster: use `hivewire machine add USER@HOST`"
            )
        if not package and host.is_unpackaged(remote):
            raise remote.failure("hivewire was not installed from a deb package: upgrade it there")
        releases = members.other_releases(daemon, node)
        host.install(remote, package, other_releases=releases)
        members.admit(daemon, remote, node, [], force=force, is_upgrade=True)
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
        "Remove the node even if service replicas keep their volumes on it, or if it is the last "
        "one and has services or secrets. Do not wait for it to drain."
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

    Removing the last node deletes the cluster. If the host is no longer reachable, use
    `hivewire node rm --force` instead.
    """
    daemon, arguments = client(), _ssh_arguments(identity, ssh_option)
    daemon.get("/swarm")  # fails unless the daemon is a manager
    with _connect(destination, arguments, from_stdin=sudo_password_stdin) as remote:
        if not host.has_hivewire(remote):
            _remove_remains(remote, with_volumes=volumes)
            return
        if not (node := members.node_of(daemon, remote)):
            print_step(remote, _NOT_REMOVED)
        elif members.node_ids(daemon) == {node}:
            members.verify_identity(daemon, remote, node)
            _delete_cluster(daemon, remote, force=force)
        else:
            if node == members.own_id(daemon):
                daemon = _other_manager(remote, node)
            members.verify_identity(daemon, remote, node)
            unused = [] if force else _check_bound_volumes(daemon, remote, node, deletes=volumes)
            members.set_role(daemon, remote, node, "worker")
            members.update(daemon, node, Availability="drain")
            if not force:
                print_step(remote, "draining")
                timeout_s = drain.timeout_s(daemon, node) if timeout is None else timeout / 1e9
                members.wait(remote, lambda: drain.obstacle(daemon, node), timeout_s)
            remote.run("hivewire swarm leave --force")
            for volume in unused:
                daemon.delete(BINDINGS_PATH, {"volume": volume, "node": node})
            remove_node(daemon, node, force=True)
            print_step(remote, f"node {node} has left the cluster")
        host.uninstall(remote, with_volumes=volumes)


@machine.command(hidden=True)
def challenges() -> None:
    """Print the random values (nonces) that were sent to this node to verify its identity.

    `machine add` and `machine rm` send a nonce to a node ID through the cluster, and then run this
    command over SSH. If the output contains the nonce, the SSH host is that node.
    """
    for challenge in client().get("/hivewire/challenges").items():
        echo(challenge.text("Nonce"))


@contextmanager
def _connect(
    destination: str, arguments: Sequence[str], *, from_stdin: bool
) -> Generator[RemoteShell]:
    def ask_password() -> str:
        if from_stdin:
            return input_line()
        if not sys.stdin.isatty():
            raise CliError(f"{destination}: sudo requires a password: use --sudo-password-stdin")
        return str(click.prompt(f"[sudo] password on {destination}", hide_input=True, err=True))

    echo(f"{destination}: connecting")
    with connect(destination, arguments, ask_password) as remote:
        try:
            yield remote
        except KeyboardInterrupt:
            print_step(remote, "interrupted: run the same command again to continue")
            raise


def _ssh_arguments(identity: str | None, options: Sequence[str]) -> tuple[str, ...]:
    """Return the arguments of ssh for `-i` and `-o`, in a form that works in any directory."""
    key = ["-i", str(Path(identity).absolute())] if identity else []
    return (*(word for option in options for word in ("-o", option)), *key)


def _flags(addresses: dict[str, str]) -> list[str]:
    """Turn the values of `address_options` back into flags, for the host's `hivewire swarm`."""
    return [f"--{name.replace('_', '-')}={value}" for name, value in addresses.items()]


def _created_node(remote: RemoteShell, name: str, url: str, *, encrypt: bool) -> str:
    """Return the host's node ID if `machine init` created its cluster, or "" if it has no cluster.

    Raises:
        CliError: If the host is in another cluster, or its cluster differs from `encrypt`.
    """
    context = contexts.load().get(name, contexts.Context([]))
    expected = {it.node for it in context.managers if it.url == url}
    is_installed = host.has_hivewire(remote)
    # Installing the package or starting the daemon would return the host to its cluster.
    if host.has_cluster_state(remote) and not (expected and is_installed):
        raise remote.failure(_IN_A_CLUSTER)
    if not is_installed or (swarm := host.membership(remote)).text("LocalNodeState") == "inactive":
        return ""
    node, is_alone = swarm.text("NodeID"), swarm.number("Nodes") == 1
    if not node or not (node in expected or ("" in expected and is_alone)):
        raise remote.failure(_IN_A_CLUSTER)
    if swarm.flag("ControlAvailable") and swarm.flag("Cluster.EncryptNetworks") != encrypt:
        option = "--no-encrypt" if encrypt else "--encrypt"
        raise remote.failure(f"the cluster was created with {option}, which cannot be changed")
    return node


def _remove_remains(remote: RemoteShell, *, with_volumes: bool) -> None:
    """Finish `machine rm` on a host that has no hivewire, but may still have its data."""
    if host.has_cluster_state(remote):
        raise remote.failure(
            "hivewire is not installed, but the host is still in a cluster. Run `hivewire machine "
            f"upgrade {remote.name}`, and then this command again"
        )
    if with_volumes and host.has_data(remote):
        host.purge(remote, with_volumes=True)
    else:
        print_step(remote, "hivewire is not installed: nothing to do")
    print_step(remote, _NOT_REMOVED)


def _other_manager(remote: RemoteShell, node: str) -> Client:
    if (name := context_name()) and len(contexts.find(name).managers) > 1:
        return fallback.connect(name, avoid=node)
    raise remote.failure(
        "cannot remove the manager that this command is connected to: use another manager, or "
        "remove the other nodes first"
    )


def _delete_cluster(daemon: Client, remote: RemoteShell, *, force: bool) -> None:
    if not force and (daemon.get("/services").items() or daemon.get("/secrets").items()):
        raise remote.failure(
            "this is the last node, so the cluster's services and secrets would be lost: remove "
            "them first, or add --force"
        )
    remote.run("hivewire swarm leave --force")
    print_step(remote, "was the last node, so the cluster no longer exists")
    if name := context_name():
        contexts.remove(name)


def _check_bound_volumes(
    daemon: Client, remote: RemoteShell, node: str, *, deletes: bool
) -> list[str]:
    """Return the volumes that replicas of removed services have left on a node.

    Raises:
        CliError: If a service needs a volume on the node, or any remains and `deletes` is false.
    """
    services = daemon.get("/services").items()
    names = {it.text("Spec.Name") for it in services}
    mounts = [m for it in services for m in it.items("Spec.TaskTemplate.ContainerSpec.Mounts")]
    bound = [
        (binding.text("Name"), binding.text("Owner"))
        for binding in daemon.get(BINDINGS_PATH).items()
        if binding.text("NodeID") == node and binding.number("Slot")
    ]
    needed = sorted(
        f"{volume} ({owner})"
        for volume, owner in bound
        if owner.rpartition(".")[0] in names or any(m.text("Source") == volume for m in mounts)
    )
    if needed:
        raise remote.failure(
            f"the host holds the volumes {', '.join(needed)}. Move them to another node with "
            "`hivewire volume move VOLUME NODE`. --force removes the host and leaves their tasks "
            "pending; the data is deleted only with --volumes"
        )
    unused = sorted({volume for volume, _ in bound})
    if unused and not deletes:
        raise remote.failure(
            f"the host holds the volumes {', '.join(unused)} of removed services. Move them with "
            "`hivewire volume move VOLUME NODE`, leave them there with --force, or delete them "
            "with --volumes"
        )
    return unused
