"""A command that hands over data either delivers all of it, or fails: `make test-streams`.

Each test runs all commands at the same time under one fault, against a manager and a worker.
`HIVEWIRE_MEGABYTES` sets the size of the data.
"""

import gzip
import hashlib
import logging
import os
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

import pytest

from cluster.formats.local_cluster import Layout
from cluster.images.distribution.host_settings import REGISTRIES_CONF
from cluster.local.control import ControlRequest, send_request
from deploy.demo.registry.server import running_registry, write_registries_conf
from tests.e2e import lab
from tests.support.prerequisites import CLUSTER_CONTAINERS, DOCKER, OTHER_USERS, requires
from tests.system.streams.relay import CHUNK_BYTES, Relay

logger = logging.getLogger(__name__)
pytestmark = [
    pytest.mark.promise("complete-output"),
    requires(CLUSTER_CONTAINERS, DOCKER, OTHER_USERS),
    pytest.mark.timeout(900),
]

SIZE_BYTES = int(os.environ.get("HIVEWIRE_MEGABYTES", "100")) * 10**6
LINE_BYTES = 20_000
"""More than a log record holds."""
CONFIGS, CONFIG_BYTES = 8, 400_000
"""The contents of the cluster state, which cannot have `SIZE_BYTES`."""
STALL_S = 70
"""Longer than every timeout between a task and a client."""
GOOD = b"the previous file"
STORE = "sh -c 'cat | (cat >/up/$0.part && mv /up/$0.part /up/$0)'"


@dataclass(frozen=True)
class Command:
    """A shell command that transfers the data. `$NAME` is unique, and `$OUT` is `/up/$NAME`."""

    line: str
    is_tar: bool = False
    size_bytes: int = SIZE_BYTES
    check: str = ""
    """A command that succeeds if the result is complete. By default, digests are compared."""
    is_lossy: bool = False
    """Whether the command may fail although no connection is cut."""
    is_atomic: bool = True
    """Whether a failure keeps the previous file. The Docker CLI writes in place."""
    sees_late_cut: bool = True
    """Docker's protocol marks no end of output, so a cut after the exit code is invisible."""

    @property
    def is_upload(self) -> bool:
        return "$NAME" in self.line

    @property
    def uses_stdout(self) -> bool:
        return "$OUT" not in self.line and not self.is_upload


RUN = "hivewire service run --volumes read-only"
SAME_SIZE = "test $(stat -c%s $OUT) -gt $(( $(hivewire swarm backup -q - | wc -c) - 200000 ))"
STATE_BYTES = CONFIGS * CONFIG_BYTES
COMMANDS = {
    "exec": Command("hivewire exec source cat /in/data"),
    "exec -t": Command("hivewire exec -t source sh -c 'stty raw; cat /in/data'"),
    "exec <": Command(f"hivewire exec -i source {STORE} $NAME <data"),
    "service run": Command(f"{RUN} source cat /in/data"),
    "service run -i": Command(f"{RUN} -i source cat <data"),
    "service run <": Command(f"hivewire service run -i sink {STORE} $NAME <data"),
    "job run": Command("hivewire job run roomy"),
    "job run, rotated": Command("hivewire job run rotated", is_lossy=True),
    "job logs": Command("hivewire job logs --last finished"),
    "service logs": Command("hivewire service logs --raw source"),
    "stack logs": Command("hivewire stack logs --raw shop"),
    "cp": Command("hivewire cp source:/in/data $OUT"),
    "cp -": Command("hivewire cp source:/in/data -", is_tar=True),
    "cp <": Command("hivewire cp data source:/up/$NAME"),
    "volume export": Command("hivewire volume export rows", is_tar=True),
    "volume restore": Command(
        "hivewire volume restore -f --node w1 $NAME <rows.tar",
        check="hivewire volume export $NAME | tar xO data/data | cmp - data",
    ),
    "image save": Command("hivewire image save big", is_tar=True),
    "image save -o": Command("hivewire image save -o $OUT big", is_tar=True),
    "backup": Command("hivewire swarm backup -q $OUT", size_bytes=STATE_BYTES, check=SAME_SIZE),
    "backup -": Command("hivewire swarm backup -q -", size_bytes=STATE_BYTES, check=SAME_SIZE),
    "inspect": Command(
        "hivewire config inspect c0", size_bytes=CONFIG_BYTES, check="python -m json.tool $OUT"
    ),
    "port-forward": Command(f"python {Path(__file__).with_name('forwarded.py')} source :9000"),
    "docker run": Command("docker run --rm -v $PWD:/in alpine cat /in/data", sees_late_cut=False),
    "docker run -i": Command("docker run --rm -i alpine cat <data", sees_late_cut=False),
    "docker exec": Command("docker exec source.1 cat /in/data", sees_late_cut=False),
    "docker exec <": Command(f"docker exec -i source.1 {STORE} $NAME <data"),
    "docker logs": Command("docker logs source.1"),
    "docker cp": Command("docker cp source.1:/in/data $OUT", is_atomic=False),
    "docker cp <": Command("docker cp data source.1:/up/$NAME"),
    "docker save": Command("docker save big", is_tar=True),
}


@dataclass(frozen=True)
class Site:
    """A cluster, and a directory that its tasks see as `/in`, with the subdirectory `/up`."""

    layout: Layout
    home: Path

    @property
    def socket(self) -> Path:
        return self.layout.socket(self.layout.node("m1"))

    def environment(self, **more: str) -> dict[str, str]:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        own = {"PATH": path, "HOME": str(self.home), "DOCKER_HOST": f"unix://{self.socket}"}
        return os.environ | own | more

    def succeeds(self, script: str, **variables: str) -> bool:
        command, environment = ["bash", "-ec", script], self.environment(**variables)
        done = subprocess.run(
            command, env=environment, cwd=self.home, stdout=subprocess.DEVNULL, check=False
        )
        return done.returncode == 0


SETUP = f"""
create="hivewire service create -q --constraint node.role==worker --stop-grace-period 0s
    --mount type=bind,src=$PWD,dst=/in,ro --mount type=bind,src=$PWD/up,dst=/up"
roomy="--log-driver json-file --log-opt max-size=400m"
job="--mode replicated-job -l hivewire.schedule=manual"
$create --name source $roomy -l com.docker.stack.namespace=shop --mount src=rows,dst=/rows \\
    alpine sh -c 'cat /in/data; exec nc -ll -p 9000 -e cat /in/data'
$create --name sink --replicas 0 -l hivewire.shared-paths=$PWD/up alpine
$create --name roomy $job $roomy alpine cat /in/data
$create --name finished $job $roomy alpine cat /in/data
$create --name rotated $job alpine cat /in/data
hivewire job run finished
hivewire exec source cp /in/data /rows
hivewire volume export rows >rows.tar
for i in $(seq 0 {CONFIGS - 1}); do
    head -c {CONFIG_BYTES} /dev/urandom | docker config create c$i -
done
tar cf layer.tar data
echo '{{"os": "linux", "architecture": "'$(docker version -f '{{{{.Server.Arch}}}}')'", "rootfs":
    {{"type": "layers", "diff_ids": ["sha256:'$(sha256sum <layer.tar | cut -c-64)'"]}}}}' >c.json
echo '[{{"Config": "c.json", "RepoTags": ["big:latest"], "Layers": ["layer.tar"]}}]' >manifest.json
tar c manifest.json c.json layer.tar | docker load
docker pull alpine
"""


@pytest.fixture(scope="module")
def cluster() -> Generator[Site]:
    with (
        tempfile.TemporaryDirectory() as name,
        running_registry() as registry,
        pytest.MonkeyPatch.context() as patch,
    ):
        home, rng = Path(name), Random(0)
        (home / "up").mkdir()
        with (home / "data").open("wb") as file:
            for _ in range(SIZE_BYTES // LINE_BYTES):
                file.write(rng.randbytes(LINE_BYTES - 1).replace(b"\n", b" ") + b"\n")
        write_registries_conf(home / "registries.conf", registry.address)
        patch.setenv(REGISTRIES_CONF, str(home / "registries.conf"))
        with (
            lab.local_cluster(lab.short_directory(), managers=1, workers=1) as layout,
            lab.delayed_replacement(layout),
        ):
            made = Site(layout, home)
            assert made.succeeds(SETUP)
            yield made


@pytest.fixture
def site(cluster: Site) -> Site:
    """Return the cluster once it has recovered from the previous fault."""
    script = "docker exec source.1 true; test $(hivewire job ls | grep -c idle) = 3"
    lab.wait_until("the cluster is idle", lambda: cluster.succeeds(script))
    return cluster


def digest_of(path: Path, *, is_tar: bool = False) -> bytes:
    """Return the digest of a file, or of the largest file in an archive or in its image layer."""
    with path.open("rb") as file:
        if not is_tar:
            return hashlib.file_digest(file, "sha256").digest()
        with suppress(tarfile.TarError, EOFError, gzip.BadGzipFile):
            archive = tarfile.open(fileobj=file)  # noqa: SIM115
            while content := archive.extractfile(member := max(archive, key=lambda it: it.size)):
                if member.name.endswith("data"):
                    return hashlib.sha256(content.read()).digest()
                archive = tarfile.open(fileobj=content)  # noqa: SIM115
    return b""


class Transfer:
    """One run of a command, which pauses after `pause_bytes` until `resume` is set."""

    def __init__(self, site: Site, name: str, pause_bytes: int, *, stalls_stdout: bool) -> None:
        self.name, self.command = name, COMMANDS[name]
        self.paused, self.resume = threading.Event(), threading.Event()
        self.status, self.errors = 0, ""
        self.has_met_fault = False
        self._site = site
        self._pause_bytes = pause_bytes % self.command.size_bytes
        self._stalls_stdout = stalls_stdout and self.command.uses_stdout
        self._result = site.home / "up" / os.urandom(6).hex()
        self._variables = {"NAME": self._result.name, "OUT": str(self._result)}
        progress = self._ignore if self._stalls_stdout else self._pause
        self.relay = Relay(site.home / f"{self._result.name}.sock", site.socket, progress)

    def run(self, wrapper: str = "%s") -> None:
        self._result.write_bytes(b"" if self.command.uses_stdout else GOOD)
        with (
            closing(self.relay),
            tempfile.TemporaryFile() as errors,
            (self._result if self.command.uses_stdout else Path(os.devnull)).open("wb") as file,
            subprocess.Popen(
                ["bash", "-o", "pipefail", "-c", wrapper % f"timeout 600 {self.command.line}"],
                env=self._site.environment(DOCKER_HOST=self.relay.host, **self._variables),
                cwd=self._site.home,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
            ) as process,
        ):
            assert process.stdout
            while data := os.read(process.stdout.fileno(), CHUNK_BYTES):
                file.write(data)
                if self._stalls_stdout:
                    self._pause(file.tell())
            self.status = process.wait()
            self.errors = os.pread(errors.fileno(), 10_000, 0).decode(errors="replace")
        self.paused.set()

    def verdict(self) -> str:
        """Return `complete`, `failed` or a description of a broken rule, and delete the result."""
        verdict = self._judge()
        logger.info("%-17s %3d %s %r", self.name, self.status, verdict, self.errors[-130:])
        self._result.unlink(missing_ok=True)
        return verdict

    def _judge(self) -> str:
        if self.status == 0:
            return "complete" if self._is_complete() else "status 0 with incomplete data"
        if self.status == 124:
            return "hangs"
        if "Traceback" in self.errors and self.command.line.startswith("hivewire"):
            return "traceback"
        must_keep = self.command.is_atomic and not self.command.uses_stdout
        if must_keep and self._result.read_bytes() != GOOD and not self._is_complete():
            return "a partial file replaced a good one"
        return "failed"

    def _is_complete(self) -> bool:
        if self.command.check:
            return self._site.succeeds(self.command.check, **self._variables)
        expected = digest_of(self._site.home / "data")
        return digest_of(self._result, is_tar=self.command.is_tar) == expected

    def _ignore(self, _total_bytes: int) -> None:
        pass

    def _pause(self, total_bytes: int) -> None:
        if total_bytes >= self._pause_bytes:
            self.has_met_fault = True
            self.paused.set()
            self.resume.wait()


def disturb(transfers: Sequence[Transfer], fault: Callable[[], object]) -> None:
    """Run the transfers, and cause a fault when all of them have paused."""
    with ThreadPoolExecutor(len(transfers)) as threads:
        runs = [threads.submit(it.run) for it in transfers]
        try:
            assert all(it.paused.wait(600) for it in transfers)
            fault()
        finally:
            for it in transfers:
                it.resume.set()
        for run in runs:
            run.result()


def assert_verdicts(transfers: Sequence[Transfer], *allowed: str) -> None:
    wrong: dict[str, str] = {}
    for it in transfers:
        verdict = it.verdict()
        if verdict == "failed" and it.command.is_lossy:
            continue
        if verdict not in allowed:
            wrong[it.name] = verdict
        elif not it.has_met_fault:
            wrong[it.name] = "ended before the fault"
    assert not wrong


EARLY, LATE = 300_000, -100_000
"""Positions in the data. At the late one, the task has exited and the rest is in buffers."""


@pytest.mark.parametrize("position", [EARLY, 3 * LATE], ids=["early", "late"])
def test_stalled_reader_gets_all_data(site: Site, position: int) -> None:
    transfers = [Transfer(site, name, position, stalls_stdout=True) for name in COMMANDS]
    disturb(transfers, lambda: time.sleep(STALL_S))
    assert_verdicts(transfers, "complete")


@pytest.mark.parametrize("position", [EARLY, LATE], ids=["early", "late"])
def test_cut_client_connection_is_a_failure(site: Site, position: int) -> None:
    names = [name for name, it in COMMANDS.items() if it.sees_late_cut or position == EARLY]
    transfers = [Transfer(site, name, position, stalls_stdout=False) for name in names]

    def cut_all() -> None:
        for transfer in transfers:
            transfer.relay.cut()

    disturb(transfers, cut_all)
    assert_verdicts(transfers, "failed")


def test_cut_of_only_the_attach_connection_is_a_failure(site: Site) -> None:
    """`docker run` gets the exit code on another connection."""
    # The cut may come before or after the container has started.
    for name in ("docker run", *["docker run -i"] * 3):
        transfer = Transfer(site, name, EARLY, stalls_stdout=False)
        disturb([transfer], partial(transfer.relay.cut, is_data_only=True))
        assert_verdicts([transfer], "failed")
    are_gone = "! docker ps --format '{{.Command}}' | grep -x '\"cat\"'"
    lab.wait_until("all containers have read an EOF", lambda: site.succeeds(are_gone))


@pytest.mark.parametrize(
    "command",
    [
        "docker run --rm -i alpine",
        "docker exec -i source.1",
        "hivewire exec -i source",
        f"{RUN} -i source",
    ],
)
def test_unread_input_is_no_failure(site: Site, command: str) -> None:
    assert site.succeeds(f"output=$(yes | {command} head -1); test $output = y")


@pytest.mark.parametrize(
    "wrapper", ["%s >/dev/full", "%s | head -c 1000"], ids=["full disk", "closed pipe"]
)
def test_unwritable_output_is_a_failure(site: Site, wrapper: str) -> None:
    names = [name for name, it in COMMANDS.items() if it.uses_stdout]
    run_wrapped(site, names, wrapper)


def test_file_that_does_not_fit_keeps_the_previous_one(site: Site) -> None:
    names = [name for name, it in COMMANDS.items() if "$OUT" in it.line]
    run_wrapped(site, names, "ulimit -f 1000; %s")


def run_wrapped(site: Site, names: Sequence[str], wrapper: str) -> None:
    transfers = [Transfer(site, name, 0, stalls_stdout=False) for name in names]
    with ThreadPoolExecutor(len(transfers)) as threads:
        for it in transfers:
            it.resume.set()
            threads.submit(it.run, wrapper)
    assert_verdicts(transfers, "failed")


@pytest.mark.parametrize("node", ["w1", "m1"])
def test_killed_daemon_never_shortens_data_silently(site: Site, node: str) -> None:
    def restart() -> None:
        send_request(site.layout.control_socket, ControlRequest(command="kill", node=node))
        send_request(site.layout.control_socket, ControlRequest(command="start", node=node))
        lab.wait_until("exec works", lambda: site.succeeds("docker exec source.1 true"))

    transfers = [Transfer(site, name, EARLY, stalls_stdout=True) for name in COMMANDS]
    disturb(transfers, restart)
    assert_verdicts(transfers, "complete", "failed")
