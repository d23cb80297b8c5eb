"""Mounts a task's file systems: its root, /proc, /dev, /sys, and single files.

Driven once, by the task's own process in a fresh mount namespace, before it drops its
privileges. Lean: see `config`; hence os.path and not pathlib.

The root is put together on a directory of the task's and entered last, so that sources and targets
are both plain paths of the machine.

Invariants: nothing is written to the machine's file system, nor to an image but for missing mount
points where the kernel refuses a layer. What cannot be had without privilege is left out; only the
root itself, /proc and its masks, secrets and configs are indispensable.
"""
# ruff: noqa: PTH102, PTH103, PTH108, PTH110, PTH114, PTH211

from __future__ import annotations

import os

from cluster.linux import syscalls
from cluster.linux.syscalls import (
    MNT_DETACH,
    MS_BIND,
    MS_NOEXEC,
    MS_NOSUID,
    MS_PRIVATE,
    MS_RDONLY,
    MS_REC,
    MS_SLAVE,
)
from cluster.runtime.shim import binds, secret_mounts
from cluster.runtime.shim.config import HOST_ROOT, ShimConfig
from cluster.runtime.shim.host_rootfs import mount_host
from cluster.runtime.shim.layers import (
    RESTRICTED_FLAGS,
    bind_device,
    hide,
    mount_layered,
    mount_read_only,
    try_mount,
)
from cluster.runtime.shim.mount_points import MountPoints, create_directories, create_file, pinned
from cluster.runtime.shim.rootfs import StartError, resolve
from cluster.runtime.shim.secret_mounts import SECRETS

ETC_FILES = ("resolv.conf", "hosts", "hostname")
"""Files of the task's directory that are bound into /etc."""
ROOT_MOUNT_POINT = "root"
"""Directory in the task's directory where its root is put together."""
_DEVICE_LINKS = (
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", "pts/ptmx"),
)


def build(config: ShimConfig) -> None:
    """Turn the fresh mount namespace of this process into the one of the task."""
    syscalls.mount("none", "/", "", MS_REC | MS_SLAVE)
    staged = binds.stage(config.mounts, f"{config.directory}/mounts")
    root = f"{config.directory}/{ROOT_MOUNT_POINT}"
    os.makedirs(root, exist_ok=True)
    if config.root == HOST_ROOT:
        mount_host(config, root)
    elif not mount_layered(config.root, root, config.layer):
        syscalls.mount(config.root, root, "", MS_BIND | MS_REC)
        syscalls.make_nodev(root)
    syscalls.mount("none", root, "", MS_REC | MS_PRIVATE)
    _mount_proc(root)
    for path in config.read_only_paths:
        _make_read_only(root + path)
    _mount_devices(root)
    _mount_sys(root)
    for path in config.masked_paths:
        hide(root + path)
    mount_points = MountPoints(config, root)
    for place, (target, *_) in zip(staged, config.mounts, strict=True):
        mount_points.bind(place, target)
    _bind_etc(config, root, mount_points)
    if config.files:
        _bind_files(config, root, mount_points)
    _enter_root(root)


def _enter_root(root: str) -> None:
    old = os.open("/", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    os.chdir(root)
    syscalls.pivot_root(".", ".")  # the old root lies on top now: no directory needed for it
    os.fchdir(old)
    os.close(old)
    syscalls.mount("none", ".", "", MS_REC | MS_PRIVATE)
    syscalls.unmount(".", MNT_DETACH)
    os.chdir("/")
    # Files give a task no privileges anyway (no_new_privs). But the kernel starts no program whose
    # file asks for a capability that the task cannot have, like Debian's ping, unless told so here.
    syscalls.make_nosuid("/")


def _mount_proc(root: str) -> None:
    target = _directory(root, "/proc")
    if not try_mount("proc", target, "proc", RESTRICTED_FLAGS):
        # Another container's masks on /proc forbid a fresh one in a user namespace: the pids
        # that the task sees there are the machine's.
        syscalls.mount("/proc", target, "", MS_BIND | MS_REC)


def _mount_devices(root: str) -> None:
    """Give the task the devices of a container, not the machine's disks."""
    devices = _directory(root, "/dev")
    flags = MS_NOSUID | MS_NOEXEC
    syscalls.mount("tmpfs", devices, "tmpfs", flags, "mode=0755,size=64k")
    for device in filter(os.path.exists, binds.SAFE_DEVICES):
        create_file(root + device)
        bind_device(device, root + device)
    for name, target in _DEVICE_LINKS:
        os.symlink(target, f"{devices}/{name}")
    os.mkdir(f"{devices}/shm")
    syscalls.mount("shm", f"{devices}/shm", "tmpfs", RESTRICTED_FLAGS, "mode=1777,size=64m")
    os.mkdir(f"{devices}/pts")
    options = "newinstance,ptmxmode=0666,mode=0620"
    try_mount("devpts", f"{devices}/pts", "devpts", flags, options)


def _mount_sys(root: str) -> None:
    """Show the devices of the task's own network namespace, read-only."""
    target = _directory(root, "/sys")
    if try_mount("sysfs", target, "sysfs", RESTRICTED_FLAGS | MS_RDONLY):
        return
    # Not ours to mount: the namespace belongs to another user namespace.
    if try_mount("/sys", target, "", MS_BIND | MS_REC):
        syscalls.make_read_only(target)


def _bind_etc(config: ShimConfig, root: str, mount_points: MountPoints) -> None:
    taken = [target for target, *_ in config.mounts]
    for name in ETC_FILES:
        if f"/etc/{name}" in taken:
            continue
        source, path = f"{config.directory}/{name}", f"/etc/{name}"
        if os.path.exists(source):
            if not os.path.exists(resolve(root, path)):
                _make_etc_file(mount_points, name)
            mount_points.bind(source, path)


def _make_etc_file(mount_points: MountPoints, name: str) -> None:
    """Make /etc/`name` where it is missing or a link to nowhere; the machine's /etc stays as is."""
    etc = mount_points.directory("/etc")
    mount_points.make_writable(etc)
    with pinned(etc) as directory:
        if os.path.islink(f"{directory}/{name}"):
            os.unlink(f"{directory}/{name}")
    create_file(f"{etc}/{name}")


def _bind_files(config: ShimConfig, root: str, mount_points: MountPoints) -> None:
    secrets = ""
    if any(path.startswith(f"{SECRETS}/") for path, *_ in config.files):
        secrets = _mount_secrets(root, mount_points)
    kept = secret_mounts.stage(config.files, f"{config.directory}/files")
    for source, (path, *_) in zip(kept, config.files, strict=True):
        mount_points.bind(source, path)
    if secrets:
        syscalls.make_read_only(secrets)


def _mount_secrets(root: str, mount_points: MountPoints) -> str:
    """Mount an empty directory for the mount points of secrets; return where."""
    target = resolve(root, SECRETS)
    try:
        # Where a task may change the machine, this one is left behind: a layer on /run would hide
        # what is mounted below it.
        create_directories(target)
    except OSError:
        target = mount_points.directory(SECRETS)
    with pinned(target) as directory:
        syscalls.mount("tmpfs", directory, "tmpfs", RESTRICTED_FLAGS, "mode=0755,size=1m")
    mount_points.add_own(target)
    return target


def _make_read_only(path: str) -> None:
    if os.path.exists(path):
        mount_read_only(path, path)


def _directory(root: str, path: str) -> str:
    """Return the machine's path of directory `path` of the root, made if it was missing."""
    found = root + path
    if os.path.islink(found):  # masks and devices would be mounted in the wrong place
        raise StartError(f"invalid image: {path} is a symbolic link, expected a directory")
    os.makedirs(found, exist_ok=True)
    return found
