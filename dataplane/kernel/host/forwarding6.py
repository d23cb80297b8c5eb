"""Enables IPv6 forwarding for tasks, while the host keeps behaving like a host.

Before Linux 6.17, only the global switch `net.ipv6.conf.all.forwarding` enables IPv6 forwarding.
Writing it also makes every interface a router interface, which ignores router advertisements, and
deletes the default routes that they have installed, unless the interface has `accept_ra` 2. This
module therefore raises `accept_ra`, writes the switch, and puts the per-interface settings back.

It leaves `net.ipv6.conf.default.forwarding` at 0. Any write of 1 to the global switch sets that to
1, so it shows whether another program has since asked the host to route. Until then, `filter_rules`
drops transit traffic. A switch that was already on is never written.

All functions act on the network namespace of the calling thread.

Source: linux/Documentation/networking/ip-sysctl.rst; net/ipv6/addrconf.c;
`docs/design/data-plane.md`.
"""

import contextlib
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from dataplane.kernel.host.forwarding import saved_path
from dataplane.kernel.netns import write_sysctl
from dataplane.state import HostForwarding

_INTERFACES = Path("/proc/sys/net/ipv6/conf")
_ALL, _DEFAULT = "all", "default"


@dataclass(frozen=True, slots=True)
class _Settings:
    """The names of the interfaces on which each setting is 1. They may include `default`."""

    forwarding: frozenset[str] = frozenset()
    accept_ra: frozenset[str] = frozenset()
    force_forwarding: frozenset[str] = frozenset()
    """Since Linux 6.17, these interfaces forward even while the global switch is off."""
    is_pending: bool = True
    """Whether a write of the global switch may have overwritten these settings."""


def is_enabled() -> bool:
    """Return whether the kernel forwards IPv6 packets."""
    return _read(_ALL, "forwarding") not in {"", "0"}


def host_settings(run_directory: Path) -> HostForwarding:
    """Return the IPv6 forwarding settings that the host would have without hivewire.

    Raises:
        OSError: If the settings cannot be read.
    """
    if is_enabled() and not _is_ours(_load(run_directory)):
        return HostForwarding(is_enabled=True)
    return HostForwarding(exceptions=_interfaces_with("force_forwarding") - {_DEFAULT})


def enable(run_directory: Path) -> list[str]:
    """Turn on IPv6 forwarding. Install hivewire's packet filter (`filter_rules`) first.

    Returns:
        The names of the sysctls that were changed.

    Raises:
        OSError: If the settings cannot be saved or changed.
    """
    saved = _load(run_directory)
    if saved is None or not saved.is_pending:
        if is_enabled():
            if not _is_ours(saved):
                _path(run_directory).unlink(missing_ok=True)
            return []
        saved = _current()
        _save(run_directory, saved)
    _write_switch("1", replace(saved, forwarding=saved.forwarding - {_DEFAULT}))
    _save(run_directory, replace(saved, is_pending=False))
    return [_sysctl(_ALL, "forwarding")]


def restore(run_directory: Path) -> None:
    """Turn off IPv6 forwarding if only hivewire needed it. Call this before removing the filter.

    Raises:
        OSError: If the settings cannot be changed.
    """
    saved = _load(run_directory)
    if saved is None:
        return
    if not saved.is_pending and is_enabled() and _is_ours(saved):
        current = _current()
        saved = replace(current, forwarding=current.forwarding | (saved.forwarding & {_DEFAULT}))
        _save(run_directory, saved)
    if saved.is_pending:
        _write_switch("0", saved)
    _path(run_directory).unlink()


def _is_ours(saved: _Settings | None) -> bool:
    """Return whether hivewire enabled forwarding, and no other program has enabled it since."""
    return saved is not None and (saved.is_pending or _read(_DEFAULT, "forwarding") == "0")


def _write_switch(value: str, kept: _Settings) -> None:
    """Write the global switch, and then give every interface the settings in `kept`."""
    for interface in kept.accept_ra:
        write_sysctl(_sysctl(interface, "accept_ra"), "2")
    write_sysctl(_sysctl(_ALL, "forwarding"), value)
    # The default comes first, so that an interface that is created meanwhile is not missed.
    write_sysctl(_sysctl(_DEFAULT, "forwarding"), str(int(_DEFAULT in kept.forwarding)))
    for interface in _interfaces():
        write_sysctl(_sysctl(interface, "forwarding"), str(int(interface in kept.forwarding)))
    for setting, names in (
        ("force_forwarding", kept.force_forwarding),
        ("accept_ra", kept.accept_ra),
    ):
        for interface in names:
            write_sysctl(_sysctl(interface, setting), "1")


def _current() -> _Settings:
    return _Settings(
        forwarding=_interfaces_with("forwarding"),
        accept_ra=_interfaces_with("accept_ra"),
        force_forwarding=_interfaces_with("force_forwarding"),
    )


def _interfaces() -> list[str]:
    return [path.name for path in _INTERFACES.glob("*") if path.name != _ALL]


def _interfaces_with(setting: str) -> frozenset[str]:
    if not _read(_ALL, setting):  # this kernel does not have the setting
        return frozenset()
    return frozenset(name for name in _interfaces() if _read(name, setting) == "1")


def _read(interface: str, setting: str) -> str:
    with contextlib.suppress(FileNotFoundError):  # the interface may have just been deleted
        return (_INTERFACES / interface / setting).read_text().strip()
    return ""


def _sysctl(interface: str, setting: str) -> str:
    return f"net/ipv6/conf/{interface}/{setting}"


def _path(run_directory: Path) -> Path:
    return saved_path(run_directory, "forwarding6")


def _load(run_directory: Path) -> _Settings | None:
    try:
        return msgspec.json.decode(_path(run_directory).read_bytes(), type=_Settings)
    except FileNotFoundError:
        return None
    except ValueError:  # the file is damaged
        return _Settings(is_pending=False)


def _save(run_directory: Path, settings: _Settings) -> None:
    temporary = _path(run_directory).with_suffix(".tmp")
    temporary.write_bytes(msgspec.json.encode(settings))
    temporary.replace(_path(run_directory))
