"""The steps of `hivewire machine` that run on the other machine: its package, daemon and doctor.

Each step looks first and changes only what differs. All raise `Failure`.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence

import click

from cluster.cli.provision import packages
from cluster.cli.provision.ssh import RemoteShell
from cluster.client.json_object import JsonObject, decode
from cluster.model.text import printable

# needrestart would restart the machine's other services.
_APT = (
    "DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get -q -y -o DPkg::Lock::Timeout=300"
)
_PYTHON = "/usr/bin/python3 -c 'import sys; print(*sys.version_info[:2], sep=\".\")'"
_RECEIVE = 'd=$(mktemp -d); trap "rm -r $d" EXIT; chmod 755 "$d"; cat >"$d/hivewire.deb"'


def print_step(remote: RemoteShell, text: str) -> None:
    """Print one step."""
    click.echo(f"{remote.name}: {printable(text)}")


def has_hivewire(remote: RemoteShell) -> bool:
    """Return whether the command is there, from a package or not."""
    return remote.attempt("command -v hivewire").status == 0


def install(remote: RemoteShell, source: str) -> None:
    """Install the package of `source` that fits the machine, or upgrade to it."""
    if remote.attempt("command -v apt-get && test -d /run/systemd/system").status:
        raise remote.failure(
            "--package needs apt and a running systemd. Install hivewire there yourself, start its "
            "daemon, and run this again without --package"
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
        remote.run(f"{_RECEIVE}; " + _apt_install('"$d/hivewire.deb"'), data)
    after = _installed_version(remote)
    if not after:
        raise remote.failure(f"{package.location} has installed something else than hivewire")
    if after == before:
        print_step(remote, f"has hivewire {after} already")
    else:
        print_step(
            remote, f"upgraded hivewire {before} to {after}" if before else f"installed {after}"
        )


def uninstall(remote: RemoteShell, *, with_volumes: bool) -> None:
    """Remove the package, and the node's state unless that holds volumes which shall stay."""
    if not _installed_version(remote):
        print_step(remote, "hivewire is from no deb package, and stays installed")
    elif not with_volumes and (volumes := remote.run("hivewire volume ls -q").split()):
        remote.run(f"{_APT} remove hivewire")
        print_step(remote, f"removed hivewire, kept the volumes {', '.join(volumes)}")
        print_step(remote, "`apt-get purge hivewire` there deletes them")
    else:
        remote.run(f"{_APT} purge hivewire")
        print_step(remote, "removed hivewire and /var/lib/hivewire")


def membership(remote: RemoteShell) -> JsonObject:
    """Return `Swarm` of the daemon's `/info`; start the daemon if it is stopped."""
    script = "hivewire info --format json"
    result = remote.attempt(script)
    if result.status:
        remote.run("systemctl start hivewire")
        print_step(remote, "started the daemon")
    swarm = _parse(remote, remote.run(script) if result.status else result.output).at("Swarm")
    if swarm.text("LocalNodeState") == "locked":
        raise remote.failure("is locked: run `hivewire swarm unlock` there, then this again")
    return swarm


def run_doctor(remote: RemoteShell) -> list[JsonObject]:
    """Return the findings of `hivewire doctor`: Verdict, Node, Check, Text."""
    result = remote.attempt("hivewire doctor --format json")
    if not result.output:
        raise remote.failure(result.errors)
    return [_parse(remote, line) for line in result.output.splitlines()]


def join(remote: RemoteShell, token: str, arguments: Sequence[str]) -> None:
    """Join a cluster; arguments: of `hivewire swarm join`."""
    remote.run(f"hivewire swarm join --token - {shlex.join(arguments)}", f"{token}\n".encode())


def _apt_install(what: str) -> str:
    """Return a script that installs; apt's lists are empty or stale on most new machines.

    They are updated first, or apt would silently leave out what is only recommended. A machine
    without a mirror may have all that is needed, so the update may fail.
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
        raise remote.failure(f"the answer of hivewire is no JSON: {text[:200]!r}") from error
