"""Restricts the devices that the processes of a cgroup can open.

cgroup v1 has a `devices` controller; cgroup v2 takes an eBPF program instead. Both are generated
from `ALLOWED`. As in Docker, creating a device node is left to CAP_MKNOD: only opening is denied.

Source: the kernel's admin-guide/cgroup-v1/devices.rst, admin-guide/cgroup-v2.rst ("Device
controller") and include/uapi/linux/bpf.h; RFC 9669 (BPF instruction set).
"""

from __future__ import annotations

import contextlib
import os
import struct
import sys
from pathlib import Path

from cluster.linux import syscalls

ALLOWED: dict[str, tuple[int, int | None]] = {
    "null": (1, 3),
    "zero": (1, 5),
    "full": (1, 7),
    "random": (1, 8),
    "urandom": (1, 9),
    "tty": (5, 0),
    "ptmx": (5, 2),
    "net/tun": (10, 200),
    "pts/*": (136, None),
}
"""Major and minor numbers of runc's default character devices. None matches every minor number."""

_LOAD_WORD, _MOVE, _AND, _JUMP_IF_NOT_EQUAL, _EXIT = 0x61, 0xB7, 0x57, 0x55, 0x95
_RESULT, _CONTEXT, _ACCESS, _TYPE, _MAJOR, _MINOR = range(6)
"""BPF register numbers."""
_CHARACTER_DEVICE = 2
_TYPE_MASK = 0xFFFF
_READ_OR_WRITE_MASK = 0b110 << 16


def restrict(cgroup: Path) -> None:
    """Deny access to all devices except `ALLOWED`.

    Args:
        cgroup: Directory in the v1 `devices` hierarchy or in the v2 hierarchy.

    Raises:
        OSError: If the kernel rejects the policy, as it does in a user namespace.
    """
    if (cgroup / "devices.deny").exists():
        _write_rules(cgroup)
        return
    descriptor = os.open(cgroup, os.O_RDONLY | os.O_DIRECTORY)
    try:
        syscalls.attach_device_filter(descriptor, _program())
    finally:
        os.close(descriptor)


def _write_rules(cgroup: Path) -> None:
    (cgroup / "devices.deny").write_text("a")
    rules = [f"c {major}:{'*' if it is None else it} rwm" for major, it in ALLOWED.values()]
    for rule in ("b *:* m", "c *:* m", *rules):
        with contextlib.suppress(PermissionError):  # a parent cgroup denies it
            (cgroup / "devices.allow").write_text(rule)


def _program() -> bytes:
    """Return a program that reads a `struct bpf_cgroup_dev_ctx` and returns 1 to allow access."""
    program = [
        _instruction(_LOAD_WORD, _ACCESS, source=_CONTEXT),
        _instruction(_AND, _ACCESS, value=_READ_OR_WRITE_MASK),
        _instruction(_LOAD_WORD, _TYPE, source=_CONTEXT),
        _instruction(_AND, _TYPE, value=_TYPE_MASK),
        _instruction(_LOAD_WORD, _MAJOR, source=_CONTEXT, offset=4),
        _instruction(_LOAD_WORD, _MINOR, source=_CONTEXT, offset=8),
        *_allow_if({_ACCESS: 0}),
    ]
    for major, minor in ALLOWED.values():
        program += _allow_if({_TYPE: _CHARACTER_DEVICE, _MAJOR: major, _MINOR: minor})
    return b"".join([*program, *_return(0)])


def _allow_if(registers: dict[int, int | None]) -> list[bytes]:
    """Return instructions that allow access if all registers match, and fall through otherwise."""
    block = _return(1)
    for register, value in registers.items():
        if value is not None:
            skip = _instruction(_JUMP_IF_NOT_EQUAL, register, offset=len(block), value=value)
            block.insert(0, skip)
    return block


def _return(value: int) -> list[bytes]:
    return [_instruction(_MOVE, _RESULT, value=value), _instruction(_EXIT, 0)]


def _instruction(
    opcode: int, target: int, *, source: int = 0, offset: int = 0, value: int = 0
) -> bytes:
    registers = source << 4 | target if sys.byteorder == "little" else target << 4 | source
    return struct.pack("=BBhi", opcode, registers, offset, value)
