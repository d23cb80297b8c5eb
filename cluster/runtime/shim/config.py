"""A task's launch parameters for its supervisor, and their encoding on the launcher's socket.

Lean: the launcher and the supervisors import this module, and each of their imports is paid for
in every task's memory. That is why `ShimConfig` is a plain class (dataclasses pull in inspect) and the
encoding is `marshal` (json pulls in re). It travels between two processes of
the same node and version, so it carries no version of its own.

Invariant: `decode(encode(config))` equals `config` field by field. Secrets pass only here: never
through arguments, the environment or the disk.
"""

from __future__ import annotations

import marshal
import struct

Pairs = tuple[tuple[str, str], ...]
TaskFiles = tuple[tuple[str, bytes, int, int, int], ...]
"""(path in the task's file system, content, uid, gid, mode)."""
Mounts = tuple[tuple[str, ...], ...]
"""(path in the task's file system, source, options, path to hide in it, …); see `binds`."""

HEADER = struct.Struct("<I")
"""Length of everything that follows."""
CONFIG_BYTES_MAX = 64 * 1024 * 1024
"""More than all secrets and arguments of any task: a bug, not a task."""
HOST_ROOT = "/"
"""As `ShimConfig.root`: the machine's own files."""


class ShimConfig:
    """One task as its supervisor sees it: every path is resolved, every default filled in."""

    __slots__ = (
        "arguments",
        "capabilities",
        "cgroups",
        "console",
        "container",
        "directory",
        "environment",
        "files",
        "filter",
        "groups",
        "hidden",
        "homes",
        "hostname",
        "layer",
        "layers",
        "log_bytes_max",
        "masked_paths",
        "may_gain_privileges",
        "mounts",
        "oom_score_adjustment",
        "read_only_paths",
        "rlimits",
        "root",
        "sandbox",
        "shared",
        "sysctls",
        "user",
        "working_directory",
    )

    def __init__(
        self,
        *,
        directory: str = "",
        sandbox: str = "",
        root: str = HOST_ROOT,
        layer: str = "",
        working_directory: str = "",
        hostname: str = "",
        user: str = "",
        capabilities: int = 0,
        may_gain_privileges: bool = False,
        console: str = "",
        log_bytes_max: str = "",
        arguments: tuple[str, ...] = (),
        cgroups: tuple[str, ...] = (),
        hidden: tuple[str, ...] = (),
        homes: tuple[str, ...] = (),
        shared: tuple[str, ...] = (),
        filter: bytes = b"",  # noqa: A002  (what everybody calls it)
        environment: Pairs = (),
        files: TaskFiles = (),
        mounts: Mounts = (),
        container: bytes = b"",
        layers: tuple[str, ...] = (),
        groups: tuple[str, ...] = (),
        rlimits: tuple[tuple[int, int, int], ...] = (),
        oom_score_adjustment: int = 0,
        sysctls: Pairs = (),
        masked_paths: tuple[str, ...] = (),
        read_only_paths: tuple[str, ...] = (),
    ) -> None:
        """Take the fields as they are.

        Args:
            directory: the task's own directory: logs, exit status, files bound into /etc.
            sandbox: path of the network namespace; empty: the launcher's own.
            root: directory that becomes the root file system; MACHINE: the machine's own; empty:
                the task has one already (see `entry`).
            layer: directory for the task's private changes to `root`; empty: it changes `root`.
            working_directory: inside the root.
            hostname: of the UTS namespace.
            user: `name`, `uid`, `uid:gid`; empty: root.
            capabilities: what root may do: bit n stands for capability n.
            may_gain_privileges: by set-uid programs and the like.
            console: what the command has besides its outputs, `terminal.TERMINAL` or `INPUT`;
                empty: nothing, it reads an end at once.
            log_bytes_max: of its output that is kept, in decimal; empty: the default.
            arguments: argument list, not empty.
            cgroups: files that the command joins its cgroups by, writing `0` to them.
            hidden: directories and files of the machine that the task must not see.
            homes: directories to replace with empty ones, like /home, where `root` is MACHINE.
            shared: directories of people's that it may read, where `root` is MACHINE.
            filter: decides on its system calls (see `seccomp`); empty: all are allowed.
            environment: all of it, in order.
            files: secrets and configs.
            mounts: volumes, directories of the machine and memory, those above others first.
            container: its OCI configuration; `arguments` are then the runtime that starts it, with
                `environment` as its own. Empty: the task is a process.
            layers: of a container's image, topmost first.
            groups: names or IDs of additional groups.
            rlimits: resource, soft limit and hard limit, as `resource.setrlimit` takes them.
            oom_score_adjustment: -1000 to 1000; see proc_pid_oom_score_adj(5).
            sysctls: dotted names and values, for the task's namespaces.
            masked_paths: paths in /proc and /sys that appear empty.
            read_only_paths: paths in /proc that cannot be written.
        """
        self.directory = directory
        self.sandbox = sandbox
        self.root = root
        self.layer = layer
        self.working_directory = working_directory
        self.hostname = hostname
        self.user = user
        self.capabilities = capabilities
        self.may_gain_privileges = may_gain_privileges
        self.console = console
        self.log_bytes_max = log_bytes_max
        self.arguments = arguments
        self.cgroups = cgroups
        self.hidden = hidden
        self.homes = homes
        self.shared = shared
        self.filter = filter
        self.environment = environment
        self.files = files
        self.mounts = mounts
        self.container = container
        self.layers = layers
        self.groups = groups
        self.rlimits = rlimits
        self.oom_score_adjustment = oom_score_adjustment
        self.sysctls = sysctls
        self.masked_paths = masked_paths
        self.read_only_paths = read_only_paths


def encode(config: ShimConfig) -> bytes:
    """Return `config` with its length in front."""
    body = marshal.dumps({name: getattr(config, name) for name in ShimConfig.__slots__})
    return HEADER.pack(len(body)) + body


def decode(body: bytes) -> ShimConfig:
    """Return the launch whose encoding is `body` (without the length in front)."""
    return ShimConfig(**marshal.loads(body))  # noqa: S302  (only the daemon has this socket)
