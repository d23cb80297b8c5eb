"""The steps of `hivewire machine` that run on the remote host.

Each step checks the current state first and changes only what differs. Every function raises
`CliError` if SSH or a remote command fails.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence

import click

from cluster.cli.provision import packages
from cluster.cli.provision.ssh import RemoteShell
from cluster.client.json_object import JsonObject, decode
from cluster.model.text import printable

# needrestart is suspended because it would restart the host's other services.
_APT = (
    "DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get -q -y -o DPkg::Lock::Timeout=300"
)
_PYTHON = "/usr/bin/python3 -c 'import sys; print(*sys.version_info[:2], sep=\".\")'"
_RECEIVE = 'd=$(mktemp -d); trap "rm -r $d" EXIT; chmod 755 "$d"; cat >"$d/hivewire.deb"'


def print_step(remote: RemoteShell, text: str) -> None:
    """Print a progress message, prefixed with the remote host's name."""
    click.echo(f"{remote.name}: {printable(text)}")


def has_hivewire(remote: RemoteShell) -> bool:
    """Return whether the `hivewire` command is on the remote host's PATH."""
    return remote.attempt("command -v hivewire").status == 0


def install(remote: RemoteShell, source: str) -> None:
    """Install or upgrade hivewire with the package from `source` that matches the remote host.

    Raises:
        CliError: If the host lacks apt or systemd, no package matches, or the installation fails.
    """
    if remote.attempt("command -v apt-get && test -d /run/systemd/system").status:
        raise remote.failure(
            "--package requires apt and a running systemd. Install hivewire manually, start "
            "its "
            "daemon, and run this command again without --package"
        )
    if remote.attempt("test -x /usr/bin/python3").status:
        remote.run(_apt_install("python3"))
        print_step(remote, "installed python3")
    python, arch = remote.run(f"{_PYTHON}; dpkg --print-architecture").split()
    package = packages.choose(source, python, arch)
    before = _installed_version(remote)
    if not before or before != package.version:
        data = packages.read(package)
        print_step(remote, f"installing the package for Python {python} on {arch}")
        had_haproxy = remote.attempt("test -e /usr/sbin/haproxy").status == 0
        remote.run(f"{_RECEIVE}; " + _apt_install('"$d/hivewire.deb"'), data)
        if not had_haproxy:  # the daemon runs its own, so Debian's unit would only use memory
            remote.attempt("systemctl disable --now haproxy")
    after = _installed_version(remote)
    if not after:
        raise remote.failure(f"invalid package {package.location}: it did not install hivewire")
    if after == before:
        print_step(remote, f"hivewire {after} is already installed")
    else:
        print_step(
            remote, f"upgraded hivewire {before} to {after}" if before else f"installed {after}"
        )


def uninstall(remote: RemoteShell, *, with_volumes: bool) -> None:
    """Uninstall the hivewire package from the remote host, and delete the node's data directory.

    If the node has volumes, the data directory is deleted only if `with_volumes` is true.
    """
    if not _installed_version(remote):
        print_step(remote, "hivewire was not installed from a deb package, and stays installed")
    elif not with_volumes and (volumes := remote.run("hivewire volume ls -q").split()):
        remote.run(f"{_APT} remove hivewire")
        print_step(remote, f"removed hivewire, kept the volumes {', '.join(volumes)}")
        print_step(remote, "to delete them, run `apt-get purge hivewire` on the host")
    else:
        remote.run(f"{_APT} purge hivewire")
        print_step(remote, "removed hivewire and /var/lib/hivewire")


def membership(remote: RemoteShell) -> JsonObject:
    """Return the `Swarm` object of the remote daemon's `/info`, starting the daemon if necessary.

    Raises:
        CliError: If the daemon fails to start or is locked.
    """
    script = "hivewire info --format json"
    result = remote.attempt(script)
    if result.status:
        remote.run("systemctl start hivewire")
        print_step(remote, "started the daemon")
    swarm = _parse(remote, remote.run(script) if result.status else result.output).at("Swarm")
    if swarm.text("LocalNodeState") == "locked":
        raise remote.failure(
            "the manager is locked: run `hivewire swarm unlock` on it, then try again"
        )
    return swarm


def run_doctor(remote: RemoteShell) -> list[JsonObject]:
    """Run `hivewire doctor` on the remote host and return its findings.

    Each finding has the fields `Severity`, `Node`, `Check` and `Text`.

    Raises:
        CliError: If the command prints no findings or invalid JSON.
    """
    result = remote.attempt("hivewire doctor --format json")
    if not result.output:
        raise remote.failure(result.errors)
    return [_parse(remote, line) for line in result.output.splitlines()]


def join(remote: RemoteShell, token: str, arguments: Sequence[str]) -> None:
    """Run `hivewire swarm join` on the remote host.

    Args:
        remote: Root shell on the host.
        token: Join token. It is sent on standard input.
        arguments: Additional command-line arguments, including the manager's address.
    """
    remote.run(f"hivewire swarm join --token - {shlex.join(arguments)}", f"{token}\n".encode())


def _apt_install(what: str) -> str:
    """Return a script that updates apt's package lists and installs a package.

    The lists are empty or stale on most new hosts, and apt would then silently skip recommended
    packages. The update may fail, because a host without a mirror may already have all
    dependencies.
    """
    return f"{_APT} update >/dev/null || true; {_APT} install --no-remove {what}"


def _installed_version(remote: RemoteShell) -> str:
    shown = remote.attempt("dpkg-query -W -f '${db:Status-Status} ${Version}' hivewire").output
    status, _, version = shown.partition(" ")
    return version if status == "installed" else ""


def _parse(remote: RemoteShell, text: str) -> JsonObject:
    try:
        return decode(text.encode())
    except ValueError as error:
        raise remote.failure(
            f"invalid output from hivewire {text[:200]!r}: expected JSON"
        ) from error
