"""`hivewire swarm`: make, join and leave a cluster."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import TextIO

import click

from cluster.cli.commands.backup import backup, backup_key, restore
from cluster.cli.terminal.options import client
from cluster.cli.terminal.output import echo
from cluster.cli.terminal.values import duration_ns
from cluster.client.api import Client, segment
from cluster.client.errors import ApiError, CliError
from cluster.client.json_object import JsonObject

_LISTEN = "0.0.0.0:2377"
_ROLES = click.Choice(["worker", "manager"])
_AVAILABILITY = click.Choice(["active", "pause", "drain"])


def _acme_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that say who issues certificates for names on the web."""
    for option in (
        click.option(
            "--acme-ca",
            type=click.File(),
            help="Certificate (PEM) of who vouches for the directory, if the system does not.",
        ),
        click.option("--acme-agree", is_flag=True, help="Agree to the authority's terms."),
        click.option("--acme-mail", metavar="MAIL", help="Where the authority may write to."),
        click.option(
            "--acme-directory",
            metavar="URL",
            help="ACME authority that issues certificates for services' names; '': none.",
        ),
    ):
        command = option(command)
    return command


def _acme(
    before: JsonObject,
    directory: str | None,
    mail: str | None,
    ca_file: TextIO | None,
    *,
    is_agreed: bool,
) -> dict[str, object]:
    """Return the settings after these options; another directory needs another agreement."""
    is_same = directory in (None, before.text("Directory"))
    settings = {
        "Directory": directory,
        "Mail": mail,
        "TermsAgreed": is_agreed or (is_same and before.flag("TermsAgreed")),
        "CACertificate": ca_file.read() if ca_file else None,
    }
    return {**before.fields(), **{key: it for key, it in settings.items() if it is not None}}


_POLL_S = 0.5


@click.group()
def swarm() -> None:
    """Make, join and leave a cluster."""


@swarm.command()
@click.option("--advertise-addr", default="", help="Address that other nodes use: IP, interface.")
@click.option("--listen-addr", default=_LISTEN, show_default=True, help="Address to listen on.")
@click.option("--data-path-addr", default="", help="Address for the overlay's traffic.")
@click.option("--data-path-port", type=int, default=0, help="UDP port of the overlay. [4789]")
@click.option(
    "--encrypted-path-port",
    type=int,
    default=0,
    help="UDP port of encrypted networks. [7947]",
)
@click.option(
    "--encrypt", is_flag=True, help="Encrypt every network, and published ports' traffic."
)
@click.option("--default-addr-pool", multiple=True, metavar="CIDR", help="Where subnets come from.")
@click.option("--default-addr-pool-mask-length", type=int, default=24, show_default=True)
@click.option(
    "--gateway-addr-pool",
    default="",
    metavar="CIDR",
    help="A /12 for the nodes' gateway subnets. [100.64.0.0/12, or one that is free here]",
)
@click.option("--availability", type=_AVAILABILITY, default="active", show_default=True)
@click.option("--task-history-limit", type=int, default=5, show_default=True)
@click.option(
    "--dispatcher-heartbeat", type=duration_ns, metavar="DURATION", default="5s", show_default=True
)
@click.option(
    "--cert-expiry", type=duration_ns, metavar="DURATION", default="2160h", show_default=True
)
@click.option("--autolock", is_flag=True, help="Managers need a key after each restart.")
@click.option(
    "--force-new-cluster",
    is_flag=True,
    help="Go on with this manager alone, when the majority is lost for good.",
)
@_acme_options
def init(
    *,
    advertise_addr: str,
    listen_addr: str,
    data_path_addr: str,
    data_path_port: int,
    encrypted_path_port: int,
    encrypt: bool,
    default_addr_pool: tuple[str, ...],
    default_addr_pool_mask_length: int,
    gateway_addr_pool: str,
    availability: str,
    task_history_limit: int,
    dispatcher_heartbeat: int,
    cert_expiry: int,
    autolock: bool,
    force_new_cluster: bool,
    acme_directory: str | None,
    acme_mail: str | None,
    acme_agree: bool,
    acme_ca: TextIO | None,
) -> None:
    """Make a cluster of this node."""
    daemon = client()
    node_id = daemon.post("/swarm/init", body={
        "ListenAddr": listen_addr,
        "AdvertiseAddr": advertise_addr,
        "DataPathAddr": data_path_addr,
        "DataPathPort": data_path_port,
        "EncryptedPathPort": encrypted_path_port,
        "EncryptNetworks": encrypt,
        "DefaultAddrPool": list(default_addr_pool),
        "SubnetSize": default_addr_pool_mask_length,
        "GatewayAddrPool": gateway_addr_pool,
        "ForceNewCluster": force_new_cluster,
        "Availability": availability,
        "Spec": {
            "Orchestration": {"TaskHistoryRetentionLimit": task_history_limit},
            "Dispatcher": {"HeartbeatPeriod": dispatcher_heartbeat},
            "CAConfig": {"NodeCertExpiry": cert_expiry},
            "EncryptionConfig": {"AutoLockManagers": autolock},
            "ACME": _acme(
                JsonObject({}), acme_directory, acme_mail, acme_ca, is_agreed=acme_agree
            ),
        },
    }).text("")  # fmt: skip
    echo(f"Swarm initialized: current node ({node_id}) is now a manager.\n")
    _print_join_command(daemon, "worker")
    echo("To add a manager to this swarm, run 'hivewire swarm join-token manager'.")
    if autolock:
        _print_unlock_key(daemon)
    _warn(daemon)


@swarm.command()
@click.argument("remote", metavar="HOST[:PORT]")
@click.option(
    "--token",
    required=True,
    envvar="HIVEWIRE_JOIN_TOKEN",
    show_envvar=True,
    help="What `swarm join-token` prints; '-' reads it from stdin.",
)
@click.option("--advertise-addr", default="", help="Address that other nodes use: IP, interface.")
@click.option("--listen-addr", default=_LISTEN, show_default=True, help="Address to listen on.")
@click.option("--data-path-addr", default="", help="Address for the overlay's traffic.")
@click.option("--availability", type=_AVAILABILITY, default="active", show_default=True)
def join(
    *,
    remote: str,
    token: str,
    advertise_addr: str,
    listen_addr: str,
    data_path_addr: str,
    availability: str,
) -> None:
    """Join a cluster, as the role that the token is for."""
    daemon = client()
    secret = sys.stdin.readline().strip() if token == "-" else token  # noqa: S105
    daemon.post("/swarm/join", body={
        "ListenAddr": listen_addr,
        "AdvertiseAddr": advertise_addr,
        "DataPathAddr": data_path_addr,
        "RemoteAddrs": [remote],
        "JoinToken": secret,
        "Availability": availability,
    })  # fmt: skip
    is_manager = daemon.get("/info").flag("Swarm.ControlAvailable")
    echo(f"This node joined a swarm as a {'manager' if is_manager else 'worker'}.")
    _warn(daemon)


def _warn(daemon: Client) -> None:
    """Say what `hivewire doctor` has against the machine that has just become a node."""
    hostname = daemon.get("/info").text("Name")
    try:
        findings = daemon.get("/hivewire/doctor").items()
    except ApiError:  # a daemon from before there was a doctor: it has joined all the same
        return
    for finding in findings:
        if finding.text("Node") == hostname and finding.text("Verdict") != "ok":
            echo(f"WARNING: {finding.text('Check')}: {finding.text('Text')}", err=True)


@swarm.command()
@click.option("-f", "--force", is_flag=True, help="Leave even if the cluster may lose its quorum.")
def leave(*, force: bool) -> None:
    """Leave the cluster; this node's tasks are stopped."""
    client().post("/swarm/leave", {"force": "1"} if force else None)
    echo("Node left the swarm.")


@swarm.command("join-token")
@click.argument("role", type=_ROLES)
@click.option("-q", "--quiet", is_flag=True, help="Print the token only.")
@click.option("--rotate", is_flag=True, help="Make a new token; the old one is worth nothing.")
def join_token(role: str, *, quiet: bool, rotate: bool) -> None:
    """Print how to join as a worker or a manager."""
    daemon = client()
    if rotate:
        cluster = daemon.get("/swarm")
        daemon.post(
            "/swarm/update",
            {"version": _version(cluster), f"rotate{role.capitalize()}Token": "true"},
            cluster.fields("Spec"),
        )
        if not quiet:
            echo(f"Successfully rotated {role} join token.\n")
    if quiet:
        echo(daemon.get("/swarm").text(f"JoinTokens.{role.capitalize()}"))
    else:
        _print_join_command(daemon, role)


@swarm.command()
@click.option("--task-history-limit", type=int, help="Ended tasks kept for each slot.")
@click.option(
    "--dispatcher-heartbeat",
    type=duration_ns,
    metavar="DURATION",
    help="Period of the nodes' heartbeats.",
)
@click.option(
    "--replacement-delay",
    type=duration_ns,
    metavar="DURATION",
    help="How long to wait before replacing the tasks of a failed node (default 30s).",
)
@click.option(
    "--cert-expiry", type=duration_ns, metavar="DURATION", help="Validity of node certificates."
)
@click.option(
    "--cert-renewal-grace",
    type=duration_ns,
    metavar="DURATION",
    help="How long an expired node certificate can still be renewed; at first 8760h.",
)
@click.option("--autolock/--no-autolock", default=None, help="Lock managers when they restart.")
@click.option(
    "--tls-constraint",
    multiple=True,
    metavar="CONSTRAINT",
    help="Send the sites' private keys only to matching nodes. Replaces the list; '' clears it.",
)
@_acme_options
def update(
    *,
    task_history_limit: int | None,
    dispatcher_heartbeat: int | None,
    replacement_delay: int | None,
    cert_expiry: int | None,
    cert_renewal_grace: int | None,
    autolock: bool | None,
    tls_constraint: tuple[str, ...],
    acme_directory: str | None,
    acme_mail: str | None,
    acme_agree: bool,
    acme_ca: TextIO | None,
) -> None:
    """Change the cluster's settings."""
    changes = (
        ("Orchestration", "TaskHistoryRetentionLimit", task_history_limit),
        ("Orchestration", "ReplacementDelay", replacement_delay),
        ("Dispatcher", "HeartbeatPeriod", dispatcher_heartbeat),
        ("CAConfig", "NodeCertExpiry", cert_expiry),
        ("CAConfig", "RenewalGrace", cert_renewal_grace),
        ("EncryptionConfig", "AutoLockManagers", autolock),
    )
    has_acme = acme_agree or any(it is not None for it in (acme_directory, acme_mail, acme_ca))
    if not has_acme and not tls_constraint and all(value is None for _, _, value in changes):
        raise click.UsageError("nothing to change: see --help")
    daemon = client()
    cluster = daemon.get("/swarm")
    spec = cluster.fields("Spec")
    for part, key, value in changes:
        if value is not None:
            spec[part] = {**JsonObject(spec).fields(part), key: value}
    if tls_constraint:
        spec["TLSConstraints"] = [text for text in tls_constraint if text]
    if has_acme:
        before = cluster.at("Spec.ACME")
        spec["ACME"] = _acme(before, acme_directory, acme_mail, acme_ca, is_agreed=acme_agree)
    daemon.post("/swarm/update", {"version": _version(cluster)}, spec)
    echo("Swarm updated.")
    if autolock:
        _print_unlock_key(daemon)


@swarm.command()
def unlock() -> None:
    """Open this manager, which was locked when it started; asks for the key, or reads it."""
    is_interactive = sys.stdin.isatty()
    key = click.prompt("Unlock key", hide_input=True) if is_interactive else sys.stdin.readline()
    client().post("/swarm/unlock", body={"UnlockKey": key.strip()})


@swarm.command("unlock-key")
@click.option("-q", "--quiet", is_flag=True, help="Print the key only.")
@click.option("--rotate", is_flag=True, help="Make another key.")
def unlock_key(*, quiet: bool, rotate: bool) -> None:
    """Print what opens a manager after a restart."""
    daemon = client()
    if rotate:
        cluster = daemon.get("/swarm")
        query = {"version": _version(cluster), "rotateManagerUnlockKey": "true"}
        daemon.post("/swarm/update", query, cluster.fields("Spec"))
    if quiet:
        echo(daemon.get("/swarm/unlockkey").text("UnlockKey"))
    else:
        _print_unlock_key(daemon)


def _print_unlock_key(daemon: Client) -> None:
    key = daemon.get("/swarm/unlockkey").text("UnlockKey")
    if not key:
        raise CliError("no unlock key is set: `hivewire swarm update --autolock` makes one")
    echo(f"After a restart, only `hivewire swarm unlock` and this key open a manager:\n\n{key}")


@swarm.command()
@click.option("--rotate", is_flag=True, help="Replace it, and all nodes' certificates.")
@click.option("--ca-cert", type=click.File("r"), help="A root certificate of your own (PEM).")
@click.option("--ca-key", type=click.File("r"), help="Its key (PEM).")
@click.option("-d", "--detach", is_flag=True, help="Do not wait until all nodes have theirs.")
def ca(*, rotate: bool, ca_cert: TextIO | None, ca_key: TextIO | None, detach: bool) -> None:
    """Print the certificate that the cluster trusts, or replace it."""
    daemon = client()
    if rotate or ca_cert or ca_key:
        cluster = daemon.get("/swarm")
        own = {
            "SigningCACert": ca_cert.read() if ca_cert else "",
            "SigningCAKey": ca_key.read() if ca_key else "",
        }
        request_fields = own if any(own.values()) else {"ForceRotate": 1}
        spec = cluster.fields("Spec")
        spec["CAConfig"] = {**JsonObject(spec).fields("CAConfig"), **request_fields}
        daemon.post("/swarm/update", {"version": _version(cluster)}, spec)
        while not detach and daemon.get("/swarm").flag("RootRotationInProgress"):
            time.sleep(_POLL_S)
    certificate = daemon.get("/swarm").text("TLSInfo.TrustRoot")
    if not certificate:
        raise CliError("the daemon did not tell the cluster's certificate")
    click.echo(certificate, nl=not certificate.endswith("\n"))


@swarm.command("rotate-tls-keys")
def rotate_tls_keys() -> None:
    """Order new keys and certificates for all ACME hostnames.

    The old certificates are served until the new ones are issued. They are not revoked.
    """
    result = client().post("/hivewire/tls-keys/rotate")
    names = ", ".join(result.texts("Names"))
    echo(f"Ordering new certificates for {names}." if names else "No service uses ACME.")
    for warning in result.texts("Warnings"):
        echo(f"WARNING: {warning}", err=True)


for command in (backup, backup_key, restore):
    swarm.add_command(command)


def _version(cluster: JsonObject) -> str:
    return str(cluster.number("Version.Index"))


def _print_join_command(daemon: Client, role: str) -> None:
    token = daemon.get("/swarm").text(f"JoinTokens.{role.capitalize()}")
    node_id = daemon.get("/info").text("Swarm.NodeID")
    address = daemon.get(f"/nodes/{segment(node_id)}").text("ManagerStatus.Addr")
    echo(f"To add a {role} to this swarm, run the following command:\n")
    # As an argument, every user of that machine could read it (ps).
    echo(f"    echo {token} | hivewire swarm join --token - {address}\n")
