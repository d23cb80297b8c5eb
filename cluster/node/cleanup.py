"""Stops the tasks and removes the networks that a stopped daemon has left behind.

The deb and rpm packages run this module on removal, after stopping the daemon. The data root is
kept, so a later daemon sees the same state as after a reboot.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from cluster.aio.task_group import TaskGroup
from cluster.linux.file_tree import remove_tree
from cluster.linux.state_version import StateVersionError
from cluster.node.daemon import hold_data_root
from cluster.node.member.agent import TASKS_DIRECTORY
from cluster.node.storage import config_file, directories
from cluster.node.storage.config import NodeConfig
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.supervised import SupervisedRuntime
from dataplane.floating.driver import remove_floating_addresses
from dataplane.kernel.driver import KernelDriver
from dataplane.kernel.guests.tunnels import SIDECAR_SOCKETS
from dataplane.plan import NodePlan
from dataplane.sidecar.spawn import kill

GRACE_S = 10.0
"""Time between a task's stop signal and SIGKILL, which is Docker's default."""


async def clean(config: NodeConfig) -> None:
    """Stop all tasks of a node and remove its networks.

    The directory for runtime files (`config.run_root`) is also deleted if it is at the default
    path.

    Raises:
        DriverError: If some networks could not be removed.
    """
    remove_floating_addresses()
    await _stop_tasks(config.data_root / TASKS_DIRECTORY)
    await KernelDriver(config.run_root).apply(NodePlan())
    if config.run_root != NodeConfig().run_root:
        return  # A custom directory may also hold the sockets and files of other programs.
    for path in (*config.run_root.iterdir(), *config.run_root.glob(SIDECAR_SOCKETS)):
        if path.is_socket():
            kill(path)
    remove_tree(config.run_root)


async def _stop_tasks(directory: Path) -> None:
    cgroups = Cgroups.detect()
    runtime = SupervisedRuntime(directory, cgroups=cgroups)
    tasks = await runtime.adopt()
    async with TaskGroup() as group:
        for task in tasks:
            group.create_task(runtime.stop(task, signal="", grace_s=GRACE_S))
    await runtime.close()
    for task in tasks:  # keep the parent cgroup, which local clusters also use
        cgroups.remove(task)


def configured_directories() -> NodeConfig:
    """Return settings that contain only the daemon's state and runtime directories.

    The two paths, `data_root` and `run_root`, are read from the default configuration file.

    Raises:
        ConfigFileError: If the file is unreadable or not valid TOML.
    """
    settings, defaults = config_file.read(config_file.find_default()), NodeConfig()
    run_root = settings.get("run-root") or settings.get("exec-root") or defaults.run_root
    data_root = settings.get("data-root") or defaults.data_root
    return NodeConfig(data_root=Path(str(data_root)), run_root=Path(str(run_root)))


def main() -> None:
    """Clean up after the daemon that uses the default configuration file."""
    config = configured_directories()
    try:
        directories.check(config.data_root, config.run_root, config.image_root)
    except StateVersionError as error:  # failing would make the package impossible to remove
        sys.stderr.write(f"hivewire: tasks and networks were left as they are: {error}\n")
        return
    if config.run_root.exists():
        # The lock file needs the directory, which an operator may have deleted already.
        config.data_root.mkdir(mode=0o700, parents=True, exist_ok=True)
        with hold_data_root(config.data_root):
            asyncio.run(clean(config))


if __name__ == "__main__":
    main()
