"""The steps of `hivewire machine` that run on the remote host.

Each step checks the current state first and changes only what differs. Every function raises
`CliError` if SSH or a remote command fails.
"""

import re
import shlex
import time
from collections.abc import Collection, Sequence
from pathlib import Path

import click

from cluster.client.provision import packages, wheel
from cluster.client.provision.ssh import CommandResult, RemoteShell, stop_sharing
from cluster.formats.engine_api.json_object import JsonObject, decode
from cluster.linux.default_paths import SYSTEM_API_SOCKET
from cluster.model.syntax.text import printable
from cluster.model.version import VERSION

# needrestart is suspended because it would restart the host's other services. Even without a
# terminal, dpkg asks about a configuration file that the operator has written, and then fails.
_APT = (
    "DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get -q -y"
    " -o DPkg::Options::=--force-confold"
)
LOCK_TIMEOUT_S = 900.0
LOCK_POLL_S = 3.0
# apt exits with 100 for every failure, so only its messages tell these apart.
_LOCKED = re.compile(r"(Could not get lock|dpkg \w+ (lock was|is) locked by ).*")
_REPOSITORY_FAILED = re.compile(r"(Failed to fetch|Release file for|(The r|R)epository ').*")
_HAS_UNCONFIGURED_PACKAGES = (
    "dpkg-query -W -f '${db:Status-Status}\\n' | grep -Eqx 'unpacked|half-configured'"
)
_IS_HALF_CONFIGURED = "dpkg-query -W -f '${db:Status-Status}' hivewire | grep -qx half-configured"
"""dpkg leaves the package in this state if its daemon does not start."""
_SCRATCH = """
exec 9</var/cache
flock 9
rm -rf /var/cache/hivewire-??????
d=$(mktemp -d /var/cache/hivewire-XXXXXX)
trap 'rm -r "$d"' EXIT
trap 'exit 1' HUP INT PIPE TERM
chmod 755 "$d"
"""
"""Creates the directory `$d`. It is not in /tmp, which may be small or mounted with `noexec`.

The script of an interrupted client may still run, so the lock waits for it. A directory that
remains after that was left by a crash. Without the second trap, a signal would skip the first.
"""
_GRANT = f"""
config=/etc/hivewire/config.toml
if [ "$(stat -c %g {SYSTEM_API_SOCKET})" = 0 ]; then
    groupadd -f -r hivewire
    mkdir -p /etc/hivewire
    grep -qs '^ *socket-group' $config || printf '\\nsocket-group = "hivewire"\\n' >>$config
    systemctl restart hivewire
fi
group=$(stat -c %G {SYSTEM_API_SOCKET})
[ "$group" != root ] || {{ echo "failed to grant access: fix socket-group in $config"; exit 1; }}
gpasswd -a "$SUDO_USER" "$group" >/dev/null
echo "$SUDO_USER is in the group $group, which is equivalent to root"
"""
"""Adds the SSH user to the group of the daemon's socket, which gets one if it has none."""
_DELETE_DATA_ROOT = (
    'rm -rf --one-file-system /var/lib/hivewire || [ -z "$(ls -A /var/lib/hivewire)" ]'
)
"""If the data root is a mount point, only its contents can be deleted."""
_REVOKE = """
if [ "$(grep -s . /etc/hivewire/config.toml)" = 'socket-group = "hivewire"' ]; then
    rm /etc/hivewire/config.toml
    rmdir --ignore-fail-on-non-empty /etc/hivewire
    groupdel hivewire || true
fi
"""
"""Undoes `_GRANT`, unless the operator has added settings to the file."""


def print_step(remote: RemoteShell, text: str) -> None:
    """Print a progress message, prefixed with the remote host's name."""
    click.echo(f"{remote.name}: {printable(text)}")


def has_hivewire(remote: RemoteShell) -> bool:
    """Return whether the `hivewire` command is on the remote host's PATH."""
    return _succeeds(remote, "command -v hivewire")


def try_start(remote: RemoteShell) -> bool:
    """Start the host's daemon if necessary, and return whether it responds."""
    return _succeeds(remote, "hivewire info || { systemctl start hivewire && hivewire info; }")


def is_unpackaged(remote: RemoteShell) -> bool:
    """Return whether the remote host has hivewire from another source than a deb package."""
    return _succeeds(remote, "command -v hivewire && ! dpkg-query -S /usr/bin/hivewire")


def has_cluster_state(remote: RemoteShell) -> bool:
    """Return whether the default data root belongs to a cluster member. This needs no daemon."""
    return _succeeds(remote, "test -e /var/lib/hivewire/node.json")


def has_data(remote: RemoteShell) -> bool:
    """Return whether the default data root exists."""
    return _succeeds(remote, "test -e /var/lib/hivewire")


def install(remote: RemoteShell, source: str, *, other_releases: Collection[str] = ()) -> None:
    """Install or upgrade hivewire on the remote host.

    Args:
        remote: Root shell on the host.
        source: Value of `--package`. If empty, the host gets this client's code, unless hivewire
            was installed there without a deb.
        other_releases: The releases of the cluster's other nodes, such as `0.5.0`.

    Raises:
        CliError: If the host lacks apt or systemd, no package matches or can be assembled, the
            host cannot return to that package, or the installation fails.
    """
    if not source and is_unpackaged(remote):
        print_step(remote, "hivewire was not installed from a deb package, and is not upgraded")
        return
    arch = _prepare(remote)
    installed = _installed_version(remote)
    before = installed or _installed_version(remote, "half-configured")
    if not source and packages.is_older(VERSION, before):
        raise remote.failure(f"the host has the newer hivewire {before}: upgrade this client first")
    package = packages.choose(source, arch) if source else None
    wanted = _version_of(remote, package) if package else VERSION
    is_return = _check_change(remote, before, wanted, other_releases)
    if package is None:
        is_changed = installed != VERSION or not _has_own_code(remote)
    else:
        is_changed = not installed or installed != package.version
    if is_changed:
        _upload(remote, package or _own_package(remote, arch))
    after = _installed_version(remote)
    if not after:
        raise remote.failure(f"invalid package {source}: it did not install hivewire")
    if not is_changed:
        print_step(remote, f"hivewire {after} is already installed")
    elif is_return:
        print_step(remote, f"returned from hivewire {before} to {after}")
    elif before:
        print_step(remote, f"upgraded hivewire {before} to {after}")
    else:
        print_step(remote, f"installed {after}")


def _prepare(remote: RemoteShell) -> str:
    """Make apt usable, and return the host's architecture."""
    if not _succeeds(remote, "command -v apt-get && test -d /run/systemd/system"):
        raise remote.failure(
            "the installation requires apt and a running systemd. Install hivewire manually, start "
            "its daemon, and run this command again without --package"
        )
    # dpkg can have installed hivewire, and then have failed at a package that it recommends.
    if _succeeds(remote, _HAS_UNCONFIGURED_PACKAGES):
        print_step(remote, "completing an interrupted installation")
        _update_lists(remote)
        # If the daemon still fails to start, the next installation may be the remedy.
        repair = f"{_APT} install --no-remove --fix-broken"
        result = _attempt_unlocked(remote, repair)
        if result.status and not _succeeds(remote, _IS_HALF_CONFIGURED):
            remote.output_of(result, repair)
    return remote.run("dpkg --print-architecture")


def _version_of(remote: RemoteShell, package: packages.Package) -> str:
    """Return the version in a package's name, or else in its file. It is empty for a bad file."""
    if package.version:
        return package.version
    return remote.attempt("dpkg-deb --field - Version", packages.read(package)).output


def _check_change(
    remote: RemoteShell, before: str, after: str, other_releases: Collection[str]
) -> bool:
    """Announce an upgrade that cannot be undone, and return whether a change is a downgrade.

    The protocol level rises with the last node of a release, so a node can return to a release for
    as long as another one runs it.

    Raises:
        CliError: If `after` is older than `before`, and no other node runs that release.
    """
    if not before or not after:
        return False
    old, new = packages.release_of(before), packages.release_of(after)
    if packages.is_older(new, old) and new not in other_releases:
        raise remote.failure(
            f"cannot return from {old} to {new}, because no other node runs {new}. To go back, "
            f"restore a backup that {new} has made on a new cluster"
        )
    if packages.is_older(old, new) and old not in other_releases:
        print_step(remote, f"no other node runs {old}, so none can return to it after this upgrade")
    return packages.is_older(new, old)


def _has_own_code(remote: RemoteShell) -> bool:
    """Return whether the host has this client's code. Different code can have the same version."""
    record = remote.attempt(f"cat /usr/lib/hivewire/site-packages/{wheel.RECORD}").output
    return wheel.fingerprint(record) == packages.own_fingerprint()


def _own_package(remote: RemoteShell, arch: str) -> packages.Package:
    """Return the package of this client's code, which is assembled once for each architecture."""
    package = packages.own(arch)
    if not Path(package.location).exists():
        print_step(remote, f"assembling the package for {arch} on this computer")
        packages.assemble(arch)
    return package


def _upload(remote: RemoteShell, package: packages.Package) -> None:
    """Install a package, even an older one: `_check_change` decides whether that is safe."""
    data = packages.read(package)
    print_step(remote, f"installing the package {package.version or package.location}")
    _update_lists(remote)
    options = "--no-remove --allow-downgrades --reinstall --install-recommends"
    install = f'{_APT} install {options} "$d/hivewire.deb"'
    # The daemon runs its own HAProxy, so Debian's unit would only use memory.
    script = (
        'cat >"$d/hivewire.deb"; had_haproxy=$(ls /usr/sbin/haproxy 2>/dev/null || true); '
        f"{{ {install}; }} >&2; "
        '[ -n "$had_haproxy" ] || systemctl disable --now haproxy >/dev/null 2>&1 || true'
    )
    _run_unlocked(remote, f"{_SCRATCH}{script}", data)


def grant_access(remote: RemoteShell, ssh_options: Sequence[str]) -> None:
    """Let the SSH user open the daemon's socket. The daemon restarts if the socket has no group."""
    if remote.sudo:
        print_step(remote, remote.run(_GRANT))
        stop_sharing(remote.name, ssh_options)


def uninstall(remote: RemoteShell, *, with_volumes: bool) -> None:
    """Uninstall the hivewire package from the remote host, and delete the node's data directory.

    If the node has volumes, the data directory is deleted only if `with_volumes` is true.
    """
    if not _installed_version(remote):
        print_step(remote, "hivewire was not installed from a deb package, and stays installed")
    elif not with_volumes and (volumes := remote.run("hivewire volume ls -q").split()):
        print_step(remote, "removing hivewire")
        _run_unlocked(remote, f"{_APT} remove hivewire")
        print_step(remote, f"removed hivewire, kept the volumes {', '.join(volumes)}")
        print_step(remote, f"to delete them, run `hivewire machine rm --volumes {remote.name}`")
    else:
        purge(remote, with_volumes=with_volumes)


def purge(remote: RemoteShell, *, with_volumes: bool) -> None:
    """Remove the package, or the remains of a removed one, and the data directory.

    The package's script keeps the volumes, so `with_volumes` deletes them afterward.
    """
    print_step(remote, "removing hivewire")
    if _succeeds(remote, "dpkg -s hivewire >/dev/null 2>&1"):
        _run_unlocked(remote, f"{_APT} purge hivewire")
    remote.run(_REVOKE)
    if with_volumes:
        remote.run(_DELETE_DATA_ROOT)
    outcome = ", kept" if has_data(remote) and not with_volumes else " and"
    print_step(remote, f"removed hivewire{outcome} /var/lib/hivewire")


def membership(remote: RemoteShell) -> JsonObject:
    """Return the `Swarm` object of the remote daemon's `/info`, starting the daemon if necessary.

    Raises:
        CliError: If the daemon fails to start or is locked.
    """
    script = "hivewire info --format json"
    result = remote.attempt(script)
    output = result.output
    if result.status != 0:
        remote.run("systemctl start hivewire")
        print_step(remote, "started the daemon")
        output = remote.run(script)
    swarm = _parse(remote, output).at("Swarm")
    if swarm.text("LocalNodeState") == "locked":
        raise remote.failure(
            "the manager is locked: run `sudo hivewire swarm unlock` on it, then try again"
        )
    return swarm


def run_doctor(remote: RemoteShell) -> list[JsonObject]:
    """Run `hivewire doctor` on the remote host and return its findings.

    Each finding has the fields `Severity`, `Node`, `Check` and `Text`.

    Raises:
        CliError: If the command prints no findings or invalid JSON.
    """
    print_step(remote, "running `hivewire doctor`")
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


def _update_lists(remote: RemoteShell) -> None:
    """Make apt ready to install a package.

    The lists are empty or stale on most new hosts, and apt would then silently skip recommended
    packages. apt also refuses to run until an interrupted installation has been completed.
    """
    configure = "DEBIAN_FRONTEND=noninteractive dpkg --force-confold --configure -a"
    # Status 1 is the failure of a package, which the installation may repair.
    _run_unlocked(remote, f"{configure} || [ $? = 1 ]")
    update = f"{_APT} update >/dev/null"
    result = _attempt_unlocked(remote, update)
    # A host without a mirror may already have all dependencies.
    if failed := _REPOSITORY_FAILED.search(result.errors):
        print_step(remote, f"continuing with outdated package lists: {failed[0]}")
    else:
        remote.output_of(result, update)
    # This only takes the locks of an installation, whose retries would repeat the upload.
    _attempt_unlocked(remote, f"{_APT} install --download-only")


def _run_unlocked(remote: RemoteShell, script: str, stdin: bytes = b"") -> None:
    remote.output_of(_attempt_unlocked(remote, script, stdin), script)


def _attempt_unlocked(remote: RemoteShell, script: str, stdin: bytes = b"") -> CommandResult:
    """Run a script until it no longer fails for a lock of apt or dpkg.

    cloud-init and unattended-upgrades hold these in a server's first minutes. apt's own
    `DPkg::Lock::Timeout` covers neither the package lists nor the downloads.
    """
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    announced = ""
    while True:
        result = remote.attempt(script, stdin)
        if not result.status or not (locked := _LOCKED.search(result.errors)):
            return result
        if time.monotonic() > deadline:
            raise remote.failure(
                f"failed to run apt within {LOCK_TIMEOUT_S:g} s: {printable(locked[0])}. Run this "
                "command again when that process has finished"
            )
        if locked[0] != announced:
            announced = locked[0]
            print_step(remote, f"waiting for another package manager: {announced}")
        time.sleep(LOCK_POLL_S)


def _succeeds(remote: RemoteShell, script: str) -> bool:
    return remote.attempt(script).status == 0


def _installed_version(remote: RemoteShell, expected_status: str = "installed") -> str:
    """Return the version of the host's hivewire package, or "" unless dpkg gives it that status."""
    shown = remote.attempt("dpkg-query -W -f '${db:Status-Status} ${Version}' hivewire").output
    status, _, version = shown.partition(" ")
    return version if status == expected_status else ""


def _parse(remote: RemoteShell, text: str) -> JsonObject:
    try:
        return decode(text.encode())
    except ValueError as error:
        raise remote.failure(
            f"invalid output from hivewire {text[:200]!r}: expected JSON"
        ) from error
