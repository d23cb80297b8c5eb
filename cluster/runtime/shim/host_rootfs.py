"""Shows a task of image `host` the machine's programs, and hides people's files.

Used by `mounts`, in the task's own mount namespace. Lean: see `config`.

The root file system, and other disks where programs are kept, appear behind a private layer; where
the kernel refuses that (in a user namespace), read-only. People's own directories and those of
running programs are empty and the task's own, but for the folders that the node shares.

Invariants: the task changes nothing of the machine; what the node hides stays hidden, though a
shared folder contains it.
"""
# ruff: noqa: PTH101, PTH103, PTH110, PTH112, PTH123

from __future__ import annotations

import os

from cluster.linux import syscalls
from cluster.linux.syscalls import MS_BIND, MS_NODEV, MS_NOSUID, MS_REC
from cluster.runtime.shim import layers
from cluster.runtime.shim.config import ShimConfig
from cluster.runtime.shim.rootfs import resolve

SCRATCH = ("/tmp", "/var/tmp")  # noqa: S108
"""The task's own, as large as the disk."""
TMPFS_DIRECTORIES = ("/home", "/media", "/mnt", "/root", "/run")
"""The task's own, in memory: people's files, and the sockets of the machine's daemons."""
_SECRETS = (
    "/etc/gshadow",
    "/etc/gshadow-",
    "/etc/shadow",
    "/etc/shadow-",
    "/etc/ssh",
    "/var/lib/containerd",
    "/var/lib/containers",
    "/var/lib/docker",
    "/var/lib/incus",
    "/var/lib/kubelet",
    "/var/lib/lxd",
    "/var/snap/lxd",
)
"""What lets people into the machine, and other engines' containers with their secrets."""
_PROGRAMS = ("/etc/", "/gnu/", "/nix/", "/opt/", "/snap/", "/srv/", "/usr/", "/var/")
"""Where a disk of its own holds programs and what belongs to them."""
_REPLACED = tuple(
    f"{path}/" for path in ("/dev", "/proc", "/sys", *SCRATCH, *TMPFS_DIRECTORIES, *_SECRETS)
)
"""Where it does not matter what is mounted: the task sees something else there."""
_MOUNTS = "/proc/self/mountinfo"


def mount_host(config: ShimConfig, root: str) -> None:
    """Mount the machine on directory `root` as the task may see it."""
    if not config.layer:
        syscalls.mount("/", root, "", MS_BIND | MS_REC)
    else:
        _mount_disks(config, root)
        for path in (*TMPFS_DIRECTORIES, *config.homes):
            target = resolve(root, path)
            if os.path.isdir(target):
                syscalls.mount("tmpfs", target, "tmpfs", MS_NOSUID | MS_NODEV, "mode=0755,size=64m")
        _mount_scratch(config.layer, root)
        for path in filter(os.path.isdir, config.shared):
            target = resolve(root, path)
            os.makedirs(target, exist_ok=True)
            layers.mount_read_only(path, target)
    syscalls.make_nodev(root)  # first: hidden files are /dev/null, and must stay readable
    hide(config, root)


def hide(config: ShimConfig, root: str) -> None:
    """Hide what lets people into the machine, and what the node keeps for itself."""
    for path in (*config.hidden, *(_SECRETS if config.layer else ())):
        layers.hide(resolve(root, path))


def _mount_disks(config: ShimConfig, root: str) -> None:
    with open(_MOUNTS, encoding="utf-8", errors="surrogateescape") as file:
        with_programs, others = other_disks(file.read(), config.hidden)
    if not layers.mount_layered("/", root, config.layer):
        layers.mount_read_only("/", root)
        for path in others:
            if os.path.isdir(root + path):
                layers.cover(root + path, tuple(root + shared for shared in config.shared))
        return
    for number, path in enumerate(with_programs):
        layer = f"{config.layer}/disks/{number}"
        if os.path.isdir(path) and layers.mount_layered(path, root + path, layer):
            continue
        if os.path.exists(root + path):
            layers.mount_read_only(path, root + path)


def other_disks(mountinfo: str, hidden: tuple[str, ...]) -> tuple[list[str], list[str]]:
    """Return where file systems other than the root are mounted: with programs, and others.

    Those that a task would not see, in `hidden` for one, are left out.
    mountinfo: /proc/self/mountinfo, see proc(5).
    """
    unseen = (*_REPLACED, *(f"{path}/" for path in hidden))
    with_programs: dict[str, None] = {}
    others: dict[str, None] = {}
    for line in mountinfo.splitlines():
        path = line.split(" ", 5)[4]
        if path == "/" or f"{path}/".startswith(unseen):
            continue
        for code, character in (("\\040", " "), ("\\011", "\t"), ("\\134", "\\")):
            path = path.replace(code, character)
        found = with_programs if f"{path}/".startswith(_PROGRAMS) else others
        found[path] = None
    return list(with_programs), list(others)


def _mount_scratch(layer: str, root: str) -> None:
    for path in SCRATCH:
        target = resolve(root, path)
        if os.path.isdir(target):
            own = f"{layer}/{path[1:].replace('/', '-')}"
            os.makedirs(own, exist_ok=True)
            os.chmod(own, 0o1777)  # noqa: S103  (as /tmp is everywhere; the umask took some of it)
            syscalls.mount(own, target, "", MS_BIND)
