"""Builds the OCI runtime configuration (config.json) of a task.

All process settings of a task, such as its user and capabilities, are defined only here. For a
container, crun reads the configuration. Tasks without a container image and `docker exec` commands
do not use crun. For them, `to_shim_config` and `to_exec_config` convert the same configuration into
parameters that `shim.isolation` applies.

Source: opencontainers/runtime-spec, config.md and config-linux.md; the defaults are Docker's
(moby, oci/defaults.go).
"""

import resource
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cluster.formats.images.image import ImageConfig
from cluster.linux.kernel_paths import is_kernel_path
from cluster.model.container import command_line
from cluster.runtime import prepare, ulimits
from cluster.runtime.base import ExecSpec, RunSpec
from cluster.runtime.capabilities import granted_capabilities, mask_of
from cluster.runtime.id_map import max_uid
from cluster.runtime.seccomp import compile_filter, oci_profile
from cluster.runtime.shim import terminal
from cluster.runtime.shim.binds import RSLAVE, SAFE_DEVICES
from cluster.runtime.shim.bundle import BUNDLE, CGROUPS, FILES, MOUNTS
from cluster.runtime.shim.config import ShimConfig
from cluster.runtime.shim.environment import CGROUP_ROOT, has_unified_cgroups
from cluster.runtime.shim.mounts import DEVPTS_OPTIONS
from cluster.runtime.shim.rootfs import DEFAULT_PATH
from cluster.runtime.shim.secret_mounts import SECRETS, SECRETS_SUBDIRECTORY, staged_path
from cluster.runtime.shim.users import ID_MAX, User
from cluster.volumes.plan import MountPoint

ROOT = "rootfs"
"""Path of the container's root file system, relative to the bundle."""
INIT = "/sbin/docker-init"
"""Path at which the init program is mounted in a container, as in Docker."""
ETC_FILES = ("resolv.conf", "hosts", "hostname")
"""Names of the files that are generated for each task and bind-mounted into its /etc."""
_TERMINAL_TYPE = ("TERM", "xterm")
"""The default for a process with a terminal. Without it, curses programs refuse to start."""
_RESTRICTED_OPTIONS = ("nosuid", "noexec", "nodev")
_MASKED = (
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
)
_READ_ONLY = ("/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger")

_NO_LIMIT = 2**64 - 1
"""RLIM_INFINITY."""

type Json = dict[str, Any]


def arguments(run_spec: RunSpec, image: ImageConfig) -> tuple[str, ...]:
    """Return a task's command line, merged with its image's.

    It is empty if neither has a command.
    """
    return command_line(run_spec.entry_point, run_spec.command, image.entry_point, image.command)


def configuration(
    run_spec: RunSpec,
    image: ImageConfig,
    user: User,
    *,
    mounts: Sequence[MountPoint] = (),
    directory: Path,
    sandbox: Path | None,
    init: str = "",
) -> Json:
    """Return the OCI runtime configuration (config.json) of a task.

    Args:
        run_spec: The task.
        image: Defaults from the task's image.
        user: The resolved user that runs the command.
        mounts: The task's mounts, which the shim stages in the bundle by their index.
        directory: The task's directory, which contains the files to bind into /etc.
        sandbox: Path of the network namespace, or None to use the daemon's.
        init: Host path of an init program to run as PID 1, or empty to run the command as PID 1.
    """
    network = {"type": "network", "path": str(sandbox)}
    options = run_spec.options
    groups = [*user.groups, *prepare.device_groups(run_spec, directory)]
    user = User(user.uid, user.gid, groups, user.home)
    all_mounts = [
        *_without(mounts, _mounts(directory, is_read_only=options.is_read_only)),
        *(_own_mount(directory, number, mount) for number, mount in enumerate(mounts)),
        *_file_mounts(directory, [file.path for file in run_spec.files]),
        *([_mount(INIT, "bind", init, "bind", "ro")] if init else ()),
    ]
    return {
        "ociVersion": "1.0.2",
        "process": _process(run_spec, image, user, has_init=bool(init)),
        "root": {"path": ROOT, "readonly": options.is_read_only},
        "hostname": prepare.hostname(run_spec),
        # Kernel file systems come last, to cover any mount that a symlink has redirected there.
        "mounts": sorted(all_mounts, key=lambda mount: is_kernel_path(mount["destination"])),
        "linux": {
            "rootfsPropagation": RSLAVE if _has_rslave(mounts) else "rprivate",
            "namespaces": [
                *({"type": kind} for kind in ("pid", "ipc", "uts", "mount", "cgroup")),
                *([network] if sandbox else ()),
            ],
            "sysctl": {**(_sysctls() if sandbox else {}), **dict(options.sysctls)},
            "seccomp": oci_profile(
                granted_capabilities(options), allows_socketcall=run_spec.allows_socketcall
            ),
            "maskedPaths": _MASKED,
            "readonlyPaths": _READ_ONLY,
        },
    }


def to_shim_config(config: Json, run_spec: RunSpec) -> ShimConfig:
    """Convert an OCI configuration into launch parameters for a process that runs without crun.

    Only process settings, such as the command, user and capabilities, are converted. The caller
    must add the root file system and the mounts.
    """
    process, linux = config["process"], config["linux"]
    user, capabilities = process["user"], process["capabilities"]["bounding"]
    return ShimConfig(
        arguments=process["args"],
        environment=tuple(entry.partition("=")[::2] for entry in process["env"]),
        working_directory=process["cwd"],
        hostname=config["hostname"],
        user=f"{user['uid']}:{user['gid']}",
        groups=tuple(map(str, user["additionalGids"])),
        capabilities=mask_of(capabilities),
        filter=compile_filter(capabilities, allows_socketcall=run_spec.allows_socketcall),
        may_gain_privileges=not process["noNewPrivileges"],
        oom_score_adjustment=process["oomScoreAdj"],
        rlimits=rlimits(config),
        sysctls=tuple(linux["sysctl"].items()),
        masked_paths=linux["maskedPaths"],
        read_only_paths=linux["readonlyPaths"],
    )


def to_exec_config(
    config: Json, spec: ExecSpec, run_spec: RunSpec, image: ImageConfig
) -> ShimConfig:
    """Return the launch parameters of a `docker exec` command, based on its task's settings.

    Args:
        config: OCI configuration of the task.
        spec: The command, and the settings that it overrides. As in Docker, its user is looked up
            later, in the task's current /etc/passwd.
        run_spec: The task. Its additional groups, and HOME if it sets that variable, apply even if
            the command runs as another user.
        image: Configuration of the task's image, which can also set HOME.
    """
    launch = to_shim_config(config, run_spec)
    declared = dict((*image.environment, *run_spec.environment))
    if "TERM" not in declared:  # it follows the command's terminal, not the task's
        launch.environment = tuple(it for it in launch.environment if it != _TERMINAL_TYPE)
        if spec.has_tty:
            launch.environment += (_TERMINAL_TYPE,)
    if spec.user:
        launch.user = spec.user
        launch.groups = run_spec.options.groups
        if "HOME" not in declared:
            launch.environment = tuple(it for it in launch.environment if it[0] != "HOME")
    launch.root = ""
    launch.arguments = spec.command
    launch.environment += spec.environment
    launch.working_directory = spec.working_directory or launch.working_directory
    launch.console = terminal.TERMINAL if spec.has_tty else ""
    return launch


def rlimits(config: Json) -> tuple[tuple[int, int, int], ...]:
    """Return the resource limits of an OCI configuration, in the form of `ShimConfig.rlimits`."""
    return tuple(map(_rlimit, config["process"]["rlimits"]))


def _rlimit(limit: Json) -> tuple[int, int, int]:
    soft, hard = (
        resource.RLIM_INFINITY if value == _NO_LIMIT else value
        for value in (limit["soft"], limit["hard"])
    )
    return getattr(resource, limit["type"]), soft, hard


def _sysctls() -> dict[str, str]:
    """Return the default network sysctls, which let every user bind to low ports and use ping."""
    return {
        "net.ipv4.ip_unprivileged_port_start": "0",
        "net.ipv4.ping_group_range": f"0 {min(max_uid(), ID_MAX)}",
    }


def _process(run_spec: RunSpec, image: ImageConfig, user: User, *, has_init: bool) -> Json:
    environment = {
        "PATH": DEFAULT_PATH,
        "HOSTNAME": prepare.hostname(run_spec),
        "HOME": user.home,
        **dict([_TERMINAL_TYPE] if run_spec.options.has_tty else []),
        **dict(image.environment),
        **dict(run_spec.environment),
    }
    options = run_spec.options
    capabilities = granted_capabilities(options)
    held = capabilities if user.uid == 0 else ()
    return {
        "terminal": options.has_tty,
        "args": (*((INIT, "--") if has_init else ()), *arguments(run_spec, image)),
        "env": [f"{name}={value}" for name, value in environment.items()],
        "cwd": run_spec.working_directory or image.working_directory or "/",
        "user": {"uid": user.uid, "gid": user.gid, "additionalGids": user.groups},
        "capabilities": {"bounding": capabilities, "effective": held, "permitted": held},
        "noNewPrivileges": options.has_no_new_privileges,
        "oomScoreAdj": prepare.oom_score_adjustment(run_spec),
        "rlimits": [
            {
                "type": f"RLIMIT_{ulimit.name.upper()}",
                "soft": _limit(ulimit.soft),
                "hard": _limit(ulimit.hard),
            }
            for ulimit in ulimits.allowed(options.ulimits)
        ],
    }


def _limit(value: int) -> int:
    """Convert a ulimit value for setrlimit(2). A negative value means unlimited."""
    return _NO_LIMIT if value < 0 else value


def _mounts(directory: Path, *, is_read_only: bool) -> list[Json]:
    access = ("ro",) if is_read_only else ()
    etc = [
        _mount(f"/etc/{name}", "bind", str(directory / name), "bind", "rprivate", *access)
        for name in ETC_FILES
        if (directory / name).exists()
    ]
    return [
        _mount("/proc", "proc", "proc", *_RESTRICTED_OPTIONS),
        _mount("/dev", "tmpfs", "tmpfs", "nosuid", "strictatime", "mode=755", "size=65536k"),
        _mount("/dev/pts", "devpts", "devpts", "nosuid", "noexec", *DEVPTS_OPTIONS.split(",")),
        _mount("/dev/shm", "tmpfs", "shm", *_RESTRICTED_OPTIONS, "mode=1777", "size=67108864"),  # noqa: S108
        _mount("/dev/mqueue", "mqueue", "mqueue", *_RESTRICTED_OPTIONS),
        _mount("/sys", "sysfs", "sysfs", *_RESTRICTED_OPTIONS, "ro"),
        _cgroup_mount(directory),
        *etc,
    ]  # fmt: skip


def _cgroup_mount(directory: Path) -> Json:
    if has_unified_cgroups():
        return _mount(CGROUP_ROOT, "cgroup", "cgroup", *_RESTRICTED_OPTIONS, "ro")
    staged = f"{directory}/{BUNDLE}/{CGROUPS}"
    return _mount(CGROUP_ROOT, "bind", staged, "rbind", "rprivate", *_RESTRICTED_OPTIONS, "ro")


def _without(mounts: Sequence[MountPoint], defaults: list[Json]) -> list[Json]:
    """Return the default mounts whose targets the task's own mounts do not replace."""
    taken = {mount.target for mount in mounts}
    return [mount for mount in defaults if mount["destination"] not in taken]


def _own_mount(directory: Path, number: int, mount: MountPoint) -> Json:
    options = ["rbind", RSLAVE if RSLAVE in mount.options else "rprivate"]
    # crun resets the flags of this mount. Its submounts keep the flags that the shim set.
    if not mount.source:
        options += ("nosuid", "nodev") if "exec" in mount.options else _RESTRICTED_OPTIONS
    elif mount.source not in SAFE_DEVICES and mount.device is None:
        options.append("nodev")
    if "ro" in mount.options or mount.source in SAFE_DEVICES:
        options.append("ro")
    return _mount(mount.target, "bind", f"{directory}/{BUNDLE}/{MOUNTS}/{number}", *options)


def _file_mounts(directory: Path, paths: Sequence[str]) -> list[Json]:
    """Return the mounts of secrets and configs. All files below /run/secrets share one mount."""
    places = {path: staged_path(path, number) for number, path in enumerate(paths)}
    mounts = {path: kept for path, kept in places.items() if not path.startswith(f"{SECRETS}/")}
    if len(mounts) < len(places):
        mounts[SECRETS] = SECRETS_SUBDIRECTORY
    options = ("bind", "rprivate", "ro", "nosuid", "nodev")  # a file's mode may allow execution
    return [
        _mount(path, "bind", f"{directory}/{BUNDLE}/{FILES}/{kept}", *options)
        for path, kept in mounts.items()
    ]


def _has_rslave(mounts: Sequence[MountPoint]) -> bool:
    return any(RSLAVE in mount.options for mount in mounts)


def _mount(target: str, kind: str, source: str, *options: str) -> Json:
    return {"destination": target, "type": kind, "source": source, "options": options}
