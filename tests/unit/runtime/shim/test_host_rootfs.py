"""The host file systems that are visible to a task with the image `host`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from cluster.runtime.shim.host_rootfs import other_disks
from tests.support.prerequisites import USER_NAMESPACES, requires

MOUNTS = """\
21 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
22 21 0:5 / /proc rw,nosuid shared:2 - proc proc rw
23 21 0:6 / /sys rw,nosuid shared:3 - sysfs sysfs rw
24 21 8:2 / /usr rw,relatime shared:4 - ext4 /dev/sda2 rw
25 21 8:3 / /opt/my\\040tools rw,relatime shared:5 - ext4 /dev/sda3 rw
26 21 8:4 / /data rw,relatime shared:6 - ext4 /dev/sda4 rw
27 21 0:7 / /run rw,nosuid shared:7 - tmpfs tmpfs rw
28 27 0:8 / /run/user/1000 rw,nosuid shared:8 - tmpfs tmpfs rw
29 21 8:5 / /home rw,relatime shared:9 - ext4 /dev/sda5 rw
30 21 0:9 / /var/lib/docker/overlay2/x/merged rw shared:10 - overlay overlay rw
32 21 0:4 net:[4026532] /var/lib/hivewire/run/web.netns rw shared:12 - nsfs nsfs rw
31 24 8:6 / /usr rw,relatime shared:11 - ext4 /dev/sda6 rw
"""


def test_mounts_are_classified_by_whether_they_hold_programs() -> None:
    assert other_disks(MOUNTS, ("/var/lib/hivewire",)) == (["/usr", "/opt/my tools"], ["/data"])


READ_SHARED_FILE = """
import asyncio, sys
from pathlib import Path
from cluster.runtime.base import RunSpec
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.supervised import SupervisedRuntime
async def main():
    runtime = SupervisedRuntime(Path(sys.argv[1]), shared=[Path("/boot/a/b")], cgroups=Cgroups(0))
    script = "test -e /boot/a/b/file && ! test -e /boot/private && ! touch /boot/a/new"
    task = RunSpec("task", "web.1", "host", ("sh", "-c", script))
    await runtime.prepare(task)
    await runtime.start(task, None)
    code = (await runtime.wait("task")).code
    await runtime.remove("task")
    await runtime.close()
    return code
sys.exit(asyncio.run(main()))
"""


@requires(USER_NAMESPACES)
def test_rootless_task_starts_when_shared_directory_is_on_own_mount(tmp_path: Path) -> None:
    # /boot is a directory that tasks neither replace nor take programs from.
    script = (
        "mount -t tmpfs disk /boot; mkdir -p /boot/a/b; touch /boot/private /boot/a/b/file; "
        'exec "$@"'
    )
    python = [sys.executable, "-c", READ_SHARED_FILE, str(tmp_path)]
    command = ["unshare", "-Urnm", "sh", "-ec", script, "sh", *python]
    subprocess.run(command, cwd=Path(__file__).parents[4], check=True)


def test_mount_points_with_line_separators_or_spaces_are_read_whole() -> None:
    points = ("/data/a\fb", "/data/c\\012d", "/data/my\\040keys/disk")
    mountinfo = "".join(f"30 21 0:9 / {it} rw - fuse x rw\n" for it in points)
    assert other_disks(mountinfo, ("/data/my keys",)) == ([], ["/data/a\fb", "/data/c\nd"])
