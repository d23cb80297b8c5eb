"""The launch parameters that the daemon sends to a shim, and their encoding.

The message only passes between processes of the same node and release, so it has no version field.

Invariants:
- `decode` restores every field that `encode` wrote.
- Secrets reach the shim only in this message, never through arguments, the environment or the disk.
"""

import marshal
import socket
import struct

type Pairs = tuple[tuple[str, str], ...]
type TaskFiles = tuple[tuple[str, bytes, int, int, int], ...]
"""Secrets and configs, each as (path in the task, content, UID, GID, mode)."""
type Mounts = tuple[tuple[str, ...], ...]
"""A task's mounts, each as (target, source, options, *paths to hide inside the mount).

`binds.stage` describes the options.
"""
type LogReceiver = tuple[str, str, int]
"""A transport such as `udp`, and either a host and a port, or a socket's path and 0."""
type LogForwarding = tuple[LogReceiver, str, int, bytes]
"""A log's receiver, format, syslog facility and origin.

The origin is the encoded journal fields, or the part of a syslog header after the timestamp.
"""

HEADER = struct.Struct("<I")
"""Prefix of a message: the length of its body in bytes."""
CONFIG_BYTES_MAX = 64 * 1024 * 1024
"""Size limit of an encoded `ShimConfig`. No valid task reaches it, even with all its secrets."""
HOST_ROOT = "/"
"""Value of `ShimConfig.root` for a task that runs on the host's file system."""


class ShimConfig:
    """Launch parameters of a task or exec process, with all paths resolved and defaults applied."""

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
        "has_apparmor",
        "has_user_namespace",
        "hidden",
        "homes",
        "hostname",
        "is_volatile",
        "layer",
        "layers",
        "log_bytes_max",
        "log_forwarding",
        "masked_paths",
        "may_gain_privileges",
        "mounts",
        "oom_score_adjustment",
        "program",
        "read_only_paths",
        "rlimits",
        "root",
        "sandbox",
        "shared",
        "shared_links",
        "sysctls",
        "unresponsive",
        "user",
        "working_directory",
    )

    def __init__(
        self,
        *,
        directory: str = "",
        sandbox: str = "",
        has_user_namespace: bool = False,
        has_apparmor: bool = False,
        root: str = HOST_ROOT,
        layer: str = "",
        is_volatile: bool = True,
        working_directory: str = "",
        hostname: str = "",
        user: str = "",
        capabilities: int = 0,
        may_gain_privileges: bool = False,
        console: str = "",
        log_bytes_max: str = "",
        log_forwarding: LogForwarding | None = None,
        arguments: tuple[str, ...] = (),
        cgroups: tuple[str, ...] = (),
        hidden: tuple[str, ...] = (),
        homes: tuple[str, ...] = (),
        shared: tuple[str, ...] = (),
        shared_links: Pairs = (),
        unresponsive: tuple[str, ...] = (),
        filter: bytes = b"",  # noqa: A002
        environment: Pairs = (),
        files: TaskFiles = (),
        mounts: Mounts = (),
        container: bytes = b"",
        program: str = "",
        layers: tuple[str, ...] = (),
        groups: tuple[str, ...] = (),
        rlimits: tuple[tuple[int, int, int], ...] = (),
        oom_score_adjustment: int = 0,
        sysctls: Pairs = (),
        masked_paths: tuple[str, ...] = (),
        read_only_paths: tuple[str, ...] = (),
    ) -> None:
        """Store the parameters without validating them.

        Args:
            directory: The task's directory, which holds its log, exit status and /etc files.
            sandbox: Path of the network namespace. If empty, the daemon's namespace is used.
            has_user_namespace: Whether the command joins the user namespace that owns its network
                namespace. It does not start if that is the daemon's user namespace.
            has_apparmor: Whether the command runs under the AppArmor profile of tasks.
            root: Directory that becomes the root file system, or `HOST_ROOT`. Empty for an exec
                process, which joins an existing root.
            layer: Directory for the task's writable layer. If empty, the task writes to `root`
                itself.
            is_volatile: Whether writes to `layer` are never synced, because it is discarded.
            working_directory: Working directory inside the root.
            hostname: Hostname of the UTS namespace.
            user: `name`, `uid` or `uid:gid`. Empty means root.
            capabilities: Capability mask of the task's root user; bit n is capability n.
            may_gain_privileges: Whether setuid bits and file capabilities take effect.
            console: `terminal.TERMINAL`, `terminal.INPUT`, or empty for standard input from
                /dev/null.
            log_bytes_max: Total size limit of the log, in decimal. Empty selects the default.
            log_forwarding: The program that gets a copy of the log, if any.
            arguments: The command and its arguments. Must not be empty.
            cgroups: Files to which the command writes `0` in order to join its cgroups.
            hidden: Host files and directories that the task must not see.
            homes: Additional directories to replace with empty ones, like /home. Only for
                `HOST_ROOT`.
            shared: Host directories that the task may read. Only for `HOST_ROOT`.
            shared_links: Host paths with symlinks, each with the shared directory that it leads to.
            unresponsive: Mount points of the host that hang. Only for `HOST_ROOT`.
            filter: Compiled seccomp filter. If empty, all system calls are allowed.
            environment: All environment variables, in order.
            files: Secrets and configs.
            mounts: Volumes, bind mounts and tmpfs mounts, parents before their children.
            container: OCI configuration, or empty if the task is not a container. If set,
                `arguments` and `environment` are those of the OCI runtime.
            program: First argument of a container's process, as in `container`.
            layers: Image layers of a container, topmost first.
            groups: Names or IDs of additional groups.
            rlimits: Resource, soft limit and hard limit, as `resource.setrlimit` takes them.
            oom_score_adjustment: -1000 to 1000; see proc_pid_oom_score_adj(5).
            sysctls: Dotted names and values, for the task's namespaces.
            masked_paths: Paths in /proc and /sys that appear empty.
            read_only_paths: Paths in /proc that cannot be written.
        """
        self.directory = directory
        self.sandbox = sandbox
        self.has_user_namespace = has_user_namespace
        self.has_apparmor = has_apparmor
        self.root = root
        self.layer = layer
        self.is_volatile = is_volatile
        self.working_directory = working_directory
        self.hostname = hostname
        self.user = user
        self.capabilities = capabilities
        self.may_gain_privileges = may_gain_privileges
        self.console = console
        self.log_bytes_max = log_bytes_max
        self.log_forwarding = log_forwarding
        self.arguments = arguments
        self.cgroups = cgroups
        self.hidden = hidden
        self.homes = homes
        self.shared = shared
        self.shared_links = shared_links
        self.unresponsive = unresponsive
        self.filter = filter
        self.environment = environment
        self.files = files
        self.mounts = mounts
        self.container = container
        self.program = program
        self.layers = layers
        self.groups = groups
        self.rlimits = rlimits
        self.oom_score_adjustment = oom_score_adjustment
        self.sysctls = sysctls
        self.masked_paths = masked_paths
        self.read_only_paths = read_only_paths


def encode(config: ShimConfig) -> bytes:
    """Serialize a configuration, prefixed with its length."""
    return _frame(marshal.dumps({name: getattr(config, name) for name in ShimConfig.__slots__}))


def encode_exec(config: ShimConfig) -> bytes:
    """Serialize a configuration as two messages. Only the second has the fields with secrets."""
    fields = {name: getattr(config, name) for name in ShimConfig.__slots__}
    command = fields.pop("arguments"), fields.pop("environment")
    return _frame(marshal.dumps(fields)) + _frame(marshal.dumps(command))


def _frame(body: bytes) -> bytes:
    return HEADER.pack(len(body)) + body


def decode(body: bytes) -> ShimConfig:
    """Deserialize a configuration from a message body, without its length prefix."""
    # only the daemon can write to this socket
    return ShimConfig(**marshal.loads(body))  # noqa: S302


def receive(daemon: socket.socket) -> ShimConfig:
    """Read one configuration from the daemon. Raise EOFError if it has disconnected."""
    return decode(_receive_body(daemon))


def receive_command(daemon: socket.socket, config: ShimConfig) -> None:
    """Complete a configuration with the second message of `encode_exec`."""
    config.arguments, config.environment = marshal.loads(_receive_body(daemon))  # noqa: S302


def _receive_body(daemon: socket.socket) -> bytes:
    (length,) = HEADER.unpack(_receive_exactly(daemon, HEADER.size))
    if length > CONFIG_BYTES_MAX:
        raise ValueError(f"invalid shim configuration: {length} bytes exceeds the size limit")
    return _receive_exactly(daemon, length)


def _receive_exactly(daemon: socket.socket, length: int) -> bytes:
    data = daemon.recv(length, socket.MSG_WAITALL)
    if len(data) < length:
        raise EOFError("the daemon closed the connection")
    return data
