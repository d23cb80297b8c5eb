"""Processes that change a tree at random, in all the ways that a copy must follow."""

import mmap
import os
import shutil
import signal
import struct
import subprocess
import sys
from collections.abc import Generator, Iterable
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from random import Random

ACL = struct.pack("<I" + "HHi" * 5, 2, 1, 7, -1, 2, 5, 0, 4, 5, -1, 16, 5, -1, 32, 0, -1)
_SIZES = (0, 1, 4096, 65536, 65537, 200_000, 2**20, 2**20 + 70_000, 3 * 2**20)


def overwrite(path: Path, offset: int, data: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o644)
    try:
        os.pwrite(descriptor, data, offset)
    finally:
        os.close(descriptor)


class Writer:
    """Uses few names, so that operations collide. Symlinks lead nowhere."""

    def __init__(self, root: Path, rng: Random) -> None:
        self._root = root
        self._rng = rng
        self._pages = mmap.mmap(-1, 1)

    def run(self, steps: int | None = None) -> None:
        for _ in count() if steps is None else range(steps):
            with suppress(OSError, ValueError):
                self._step()

    def _path(self) -> Path:
        directories = self._rng.choices("de", k=self._rng.choice((0, 0, 1, 1, 2)))
        return self._root.joinpath(*directories, self._rng.choice("abcde"))

    def _step(self) -> None:
        rng, path, other = self._rng, self._path(), self._path()
        offset, data = rng.choice(_SIZES), rng.randbytes(rng.choice((1, 5000, 70_000)))
        self._pages[0] = rng.randrange(256)
        operations = [
            *[lambda: overwrite(path, offset, data)] * 5,
            *[lambda: path.rename(other)] * 3,
            *[path.with_name(rng.choice("de")).mkdir] * 2,
            lambda: overwrite(path, offset, bytes(len(data))),
            lambda: os.truncate(path, offset),
            lambda: os.link(path, other, follow_symlinks=False),
            lambda: path.symlink_to(f"/missing/{offset}"),
            lambda: path.chmod(rng.choice((0o700, 0o755, 0o2750))),
            lambda: os.setxattr(path, "user.a", data[:9]),
            lambda: os.removexattr(path, rng.choice(("user.a", "system.posix_acl_default"))),
            lambda: os.setxattr(path, "system.posix_acl_default", ACL),
            lambda: self._map(path),
            lambda: rng.random() < 0.2 and shutil.rmtree(path),
            lambda: rng.random() < 0.2 and os.mkfifo(path),
            path.unlink,
            path.unlink,
        ]
        rng.choice(operations)()

    def _map(self, path: Path) -> None:
        """Keep writing to a mapping of one file, which is never truncated: that would be fatal."""
        mapped = self._root / f"mapped-{len(path.parts)}"
        overwrite(mapped, 200_000, b"x")
        with mapped.open("r+b") as file:
            self._pages = mmap.mmap(file.fileno(), 0)


@contextmanager
def writing(root: Path, seeds: Iterable[int]) -> Generator:
    """Run one process for each seed. Yields a context manager that freezes them."""

    @contextmanager
    def frozen() -> Generator[None]:
        for process in processes:
            process.send_signal(signal.SIGSTOP)
            assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
        yield
        for process in processes:
            process.send_signal(signal.SIGCONT)

    with ExitStack() as stack:
        processes = []
        for seed in seeds:
            command = (sys.executable, "-I", "-S", __file__, root, str(seed))
            processes.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE)))
            stack.callback(processes[-1].kill)
            processes[-1].stdout.read(1)
        yield frozen


if __name__ == "__main__":
    os.write(1, b".")
    Writer(Path(sys.argv[1]), Random(int(sys.argv[2]))).run()
