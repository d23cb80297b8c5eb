"""Enables IPv4 forwarding for tasks without turning the host into a router.

Linux forwards a packet if `net.ipv4.conf.INTERFACE.forwarding` is set for the interface on which it
arrived. This module sets that on every interface, but never writes `net.ipv4.ip_forward`. The
global switch therefore always shows whether the administrator or another program (Docker, libvirt,
a VPN) wants the host to route, no matter who started first. While it is off, `filter_rules`
enforces the per-interface settings that the host had before, which are saved in the run directory.

All functions act on the network namespace of the calling thread. For IPv6, see `forwarding6`.

Source: linux/Documentation/networking/ip-sysctl.rst; `docs/design/data-plane.md`.
"""

import contextlib
from pathlib import Path

import msgspec

from dataplane.kernel.netns import write_sysctl
from dataplane.state import HostForwarding

_INTERFACES = Path("/proc/sys/net/ipv4/conf")
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_ALL = "all"
"""Name of the pseudo-interface whose forwarding setting is an alias of `net.ipv4.ip_forward`."""
_DEFAULT = "default"
"""Name of the pseudo-interface whose settings new interfaces inherit."""


def host_settings(run_directory: Path) -> HostForwarding:
    """Return the forwarding settings that the host would have without hivewire.

    Raises:
        OSError: If the settings cannot be read.
    """
    if _is_enabled(_ALL):
        return HostForwarding(is_enabled=True)
    try:
        return msgspec.json.decode(saved_path(run_directory).read_bytes(), type=HostForwarding)
    except ValueError:  # the file is damaged
        return HostForwarding()
    except FileNotFoundError:
        current = _current()
        default = current[_DEFAULT]
        return HostForwarding(default, frozenset(n for n in current if current[n] != default))


def enable(run_directory: Path) -> list[str]:
    """Save the host's per-interface forwarding settings, then enable forwarding on all interfaces.

    Install hivewire's packet filter (`filter_rules`) first. Otherwise, the host would forward any
    traffic between its interfaces.

    Returns:
        The names of the sysctls that were changed.

    Raises:
        OSError: If the settings cannot be saved or changed.
    """
    saved = saved_path(run_directory)
    if _is_enabled(_ALL):
        # Changing the global switch overwrites the setting of every interface.
        saved.unlink(missing_ok=True)
        return []
    if not saved.exists():
        temporary = saved.with_suffix(".tmp")
        temporary.write_bytes(msgspec.json.encode(host_settings(run_directory)))
        temporary.replace(saved)
    return _apply(HostForwarding(is_enabled=True))


def restore(run_directory: Path) -> None:
    """Restore the per-interface forwarding settings that `enable` saved.

    The settings are left alone if someone has turned on `net.ipv4.ip_forward` since. Call this
    before removing hivewire's packet filter, so that the host never forwards unfiltered traffic.

    Raises:
        OSError: If the settings cannot be changed.
    """
    saved = saved_path(run_directory)
    if saved.exists() and not _is_enabled(_ALL):
        _apply(host_settings(run_directory))
    saved.unlink(missing_ok=True)


def saved_path(run_directory: Path, name: str = "forwarding") -> Path:
    """Return the file in which the settings called `name` are saved until the next reboot."""
    # Sysctls do not survive a reboot, but a run directory outside /run does.
    return run_directory / f"{name}-{_BOOT_ID.read_text().strip()}.json"


def _apply(settings: HostForwarding) -> list[str]:
    # The default comes first, so that an interface that is created meanwhile is not missed.
    write_sysctl(_sysctl(_DEFAULT), str(int(settings.is_enabled)))
    changed: list[str] = []
    for interface, is_enabled in _current().items():
        desired = settings.is_enabled != (interface in settings.exceptions)
        if is_enabled != desired and write_sysctl(_sysctl(interface), str(int(desired))):
            changed.append(_sysctl(interface))
    return changed


def _current() -> dict[str, bool]:
    found: dict[str, bool] = {}
    for path in _INTERFACES.iterdir():
        if path.name != _ALL:
            with contextlib.suppress(FileNotFoundError):  # the interface was just deleted
                found[path.name] = _is_enabled(path.name)
    return found


def _is_enabled(interface: str) -> bool:
    return (_INTERFACES / interface / "forwarding").read_text().strip() != "0"


def _sysctl(interface: str) -> str:
    return f"net/ipv4/conf/{interface}/forwarding"
