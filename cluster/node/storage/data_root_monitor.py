"""Names the file system of the data root while it hangs.

The daemon cannot work without its data root, and its event loop may be waiting for that disk. The
probes and the report therefore come from threads.

Source: `docs/reference/volumes.md`.
"""

import logging
import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from cluster.aio.monitored_disk import CHECK_INTERVAL_S
from cluster.aio.storage import PROBE_TIMEOUT_S
from cluster.linux import storage_helper
from cluster.linux.mount_table import mount_of, read_mounts
from cluster.model.faults import TASK_DIRECTORIES, FaultBoard, FaultKind, storage_fault

logger = logging.getLogger(__name__)

_BOARD_SOURCE = "disk of the data root"


@contextmanager
def monitoring_data_root(data_root: Path, board: FaultBoard) -> Generator[None]:
    """Log each hang of the data root's disk during the block, and report it as a fault.

    The managers learn of the fault only while the event loop still runs. The root file system is
    not probed: if it hangs, so does the rest of the host, including its log.
    """
    mount_point = mount_of(str(data_root.resolve()), read_mounts()).point
    stop = threading.Event()

    def probe_until_stopped() -> None:
        while not stop.wait(CHECK_INTERVAL_S):
            _probe(mount_point, board)

    if mount_point != "/":
        threading.Thread(target=probe_until_stopped, name="data-root", daemon=True).start()
    try:
        yield
    finally:
        stop.set()


def _probe(mount_point: str, board: FaultBoard) -> None:
    """Return once the file system responds, and report it until then if it is overdue."""

    def report() -> None:
        fault = storage_fault(FaultKind.STORAGE_HUNG, mount_point, TASK_DIRECTORIES)
        board.set(_BOARD_SOURCE, [fault])
        logger.error("file system of the data root does not respond: mount_point=%s", mount_point)

    timer = threading.Timer(PROBE_TIMEOUT_S, report)
    timer.daemon = True
    timer.start()
    with suppress(OSError):  # an error is a response, and the daemon's own accesses report it
        storage_helper.probe(mount_point)
    timer.cancel()
    timer.join()  # a report that has begun must not outlast the hang
    board.set(_BOARD_SOURCE, [])
