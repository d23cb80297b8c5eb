"""Starts the daemon, serves the API and shuts down on SIGTERM.

The API runs whether or not the node is in a cluster. Membership is loaded at startup, created by
`swarm init` or `swarm join`, and ended by `swarm leave`. Tasks keep running when the daemon stops,
and the next daemon adopts them.
"""

import asyncio
import fcntl
import grp
import logging
import os
import signal
import stat
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from cluster.aio.monitored_disk import MonitoredDisk
from cluster.aio.task_group import causes
from cluster.aio.timed_loop import TimedLoop
from cluster.api import tcp_port
from cluster.api.http.connection_quota import CONNECTIONS_MAX, connections_within
from cluster.api.server import serve
from cluster.images.gc import GarbageCollector
from cluster.images.spares import SpareStore
from cluster.model.errors import ClusterError, FailedPreconditionError, InvalidArgumentError
from cluster.model.faults import IMAGE_STORE, TASK_DIRECTORIES, Fault, FaultKind
from cluster.node.linux_host import LinuxHost
from cluster.node.node import Node
from cluster.node.process import http_log, memory_tuning, open_files, pasta, rootless, systemd
from cluster.node.process.http_parser import patch_parsers
from cluster.node.storage import directories, state_file
from cluster.node.storage.config import TASKS_DIRECTORY, NodeConfig
from cluster.node.storage.configured_paths import ConfiguredPaths, monitored_paths
from cluster.node.storage.data_root_monitor import monitoring_data_root
from cluster.runtime import seccomp
from cluster.runtime.features import missing_programs
from cluster.runtime.supervision.shim_lock import repair_lock_files
from dataplane.kernel import preflight
from dataplane.kernel.host import firewalls, tables
from dataplane.kernel.netns import run_in_namespace

logger = logging.getLogger(__name__)

EXIT_CONFIG = 78
"""Exit code for a configuration or host that the daemon cannot run with (EX_CONFIG)."""
_GROUP_TRAVERSES = stat.S_IRWXU | stat.S_IXGRP
LOCK_FILE = "daemon.lock"


def run_daemon(config: NodeConfig) -> None:
    """Run a node until SIGTERM or SIGINT. The caller must have run `directories.check`.

    Raises:
        SystemExit: With `EXIT_CONFIG`, after logging a fatal error.
    """
    try:
        if problems := [*preflight.missing(), *seccomp.missing()]:
            raise FailedPreconditionError("; ".join(problems))
        limitations = run_in_namespace(
            config.node_namespace, lambda: [*preflight.degraded(), *firewalls.find_conflicts()]
        )
        for limitation in [*limitations, *missing_programs()]:
            logger.warning("host check reported a problem: detail=%s", limitation)
        for name, value in tables.raise_limits(os.cpu_count() or 1).items():
            logger.info("kernel limit raised: name=%s value=%d", name, value)
        files_max = open_files.raise_limit()
        _make_directories(config)
        directories.make_replaceable(
            config.data_root, config.run_root, config.responsive_image_root
        )
        with hold_data_root(config.data_root):
            directories.write_versions(config.data_root, config.run_root)
            repair_lock_files(config.data_root / TASKS_DIRECTORY)
            if config.node_namespace is not None:
                pasta.open_first(config.node_namespace)
            with asyncio.Runner(loop_factory=TimedLoop) as runner:
                runner.run(_run(config, files_max))
            if config.node_namespace is not None and not state_file.is_member(config.data_root):
                rootless.release(config.run_root)
    except* (OSError, ClusterError) as errors:
        for error in causes(errors):
            logger.critical("failed to run the daemon: error=%s", error)
        sys.exit(EXIT_CONFIG)


async def _run(config: NodeConfig, files_max: int) -> None:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    connections_max = connections_within(files_max)
    files_max -= tcp_port.descriptors_max(connections_max) if config.api_listen else 0
    node = Node(config, LinuxHost(config), files_max)
    http_log.install_filters()
    patch_parsers()
    memory_tuning.after_start()
    tasks_disk = MonitoredDisk(config.data_root / TASKS_DIRECTORY, node.storage)
    with monitoring_data_root(config.data_root, node.board):
        async with asyncio.TaskGroup() as group:
            monitor = group.create_task(tasks_disk.monitor(node.board, TASK_DIRECTORIES))
            collector = group.create_task(memory_tuning.collect_periodically())
            trimmer = group.create_task(memory_tuning.trim_periodically())
            await serve_node(config, node, stop, connections_max)
            monitor.cancel()
            collector.cancel()
            trimmer.cancel()


async def serve_node(
    config: NodeConfig, node: Node, stop: asyncio.Event, connections_max: int = CONNECTIONS_MAX
) -> None:
    """Run a node and its API until `stop` is set. Its tasks keep running afterwards."""
    links = directories.dangling_links(config.data_root, with_images=not config.is_image_root_hung)
    node.board.set("links", [Fault(FaultKind.DISK_NOT_MOUNTED, name) for name in links])
    serving = serve(
        node,
        config.api_socket,
        group=_group(config),
        metrics_listen=config.metrics_listen,
        health_listen=config.health_listen,
        api_listen=config.api_listen,
        api_names=config.api_names,
        connections_max=connections_max,
    )
    async with serving, asyncio.TaskGroup() as group:
        running = [node.run(), GarbageCollector(node.images).run(node.now)]
        running.append(GarbageCollector(SpareStore(node.images)).run(node.now))
        running.append(node.images.disk.monitor(node.board, IMAGE_STORE))
        running.append(node.volumes.report_damage(node.board))
        running.append(node.volumes.disks.monitor(node.board))
        paths = ConfiguredPaths(config.data_root, node.storage)
        running.append(paths.monitor(node.board, "configured paths", monitored_paths(config)))
        if config.node_namespace is not None:
            running += [pasta.keep(config.node_namespace), rootless.keep(config.run_root)]
        tasks = [group.create_task(it) for it in running]
        # Requests wait for the member, but systemd must not: only after this notification does it
        # start the unit that stops the tasks at a shutdown of the host.
        systemd.notify_ready()
        await stop.wait()
        await node.announce_restart()
        for task in tasks:
            task.cancel()
    logger.info("daemon stopped; tasks keep running")


def _group(config: NodeConfig) -> int | None:
    """Return the GID of the API socket's group, or None if no group is configured.

    Raises:
        InvalidArgumentError: If the group does not exist.
    """
    if not config.socket_group:
        return None
    try:
        return grp.getgrnam(config.socket_group).gr_gid
    except KeyError as error:
        raise InvalidArgumentError(
            f"invalid socket group {config.socket_group!r}: no such group on this host"
        ) from error


def _make_directories(config: NodeConfig) -> None:
    for path in (config.data_root, config.run_root, config.api_socket.parent):
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    if config.api_socket.parent == config.run_root:
        allow_traversal(config.run_root, _group(config))


def allow_traversal(run_root: Path, group: int | None) -> None:
    """Let the API socket's group reach the socket in a private run root, or revoke that access.

    A directory with any other mode was set up by the operator, and is left alone.
    """
    mode = stat.S_IMODE(run_root.stat().st_mode)
    if mode == _GROUP_TRAVERSES or (mode == stat.S_IRWXU and group is not None):
        os.chown(run_root, -1, os.getegid() if group is None else group)
        run_root.chmod(stat.S_IRWXU if group is None else _GROUP_TRAVERSES)


@contextmanager
def hold_data_root(data_root: Path) -> Generator[None]:
    """Lock the data root against other daemons for the duration of the context.

    Raises:
        BlockingIOError: If another daemon holds the lock.
    """
    access = os.O_RDWR if os.access(data_root, os.W_OK) else os.O_RDONLY  # NFS locks need writing
    descriptor = os.open(data_root / LOCK_FILE, access | os.O_CREAT, 0o600)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise BlockingIOError(f"another daemon uses {data_root}") from error
        yield
    finally:
        os.close(descriptor)
