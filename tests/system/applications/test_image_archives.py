"""Loads and pulls generated images with hivewire, and with both image stores of the Engine."""

import io
import shutil
import subprocess
import tarfile
from collections.abc import Generator, Sequence
from pathlib import Path

import pytest

from cluster.images.store import ImageStore
from tests.support import manifest_variants
from tests.support.archive_variants import NAME, TEXT, variants, without_layers
from tests.support.clusters.base import HIVEWIRE
from tests.support.docker_engine import RECENT_DOCKER, RECENT_ROOT, DockerEngine
from tests.support.prerequisites import requires
from tests.system.applications.lab import GATEWAY, Lab, Node, running_lab

pytestmark = requires(RECENT_DOCKER)
STORES = {"classic": "m1", "containerd": "w1"}


@pytest.fixture(scope="module")
def lab() -> Generator[Lab]:
    with running_lab(workers=1) as lab:
        for store, host in STORES.items():
            DockerEngine(lab[host].run, RECENT_ROOT).start(
                f"--bridge none --iptables=false --insecure-registry={GATEWAY}/32",
                has_containerd_store=store == "containerd",
            )
        yield lab


def docker(socket: Path) -> list[str]:
    return [str(RECENT_ROOT / "usr/bin/docker"), f"--host=unix://{socket}"]


def engine(lab: Lab, store: str) -> list[str]:
    return docker(lab[STORES[store]].path("/run/docker.sock"))


def output(command: Sequence[str], content: bytes = b"") -> bytes:
    return subprocess.run(command, input=content, capture_output=True, check=True).stdout


def text_in_engine(client: Sequence[str], content: bytes) -> str:
    """Load an archive, and return the text of /file in the image that it names, or the error."""
    try:
        output([*client, "load"], content)
        output([*client, "create", "--name=probe", "--network=none", "--pull=never", NAME, "none"])
        copied = io.BytesIO(output([*client, "cp", "probe:/file", "-"]))
        with tarfile.open(fileobj=copied) as archive:
            return archive.extractfile("file").read().decode()
    except subprocess.CalledProcessError as error:
        return f"{error.cmd[len(client)]}: {error.stderr.decode().strip()}"
    finally:
        for arguments in (("rm", "probe"), ("rmi", NAME)):
            subprocess.run([*client, *arguments, "--force"], capture_output=True, check=False)


def text_on_node(node: Node, client: Sequence[str], content: bytes) -> str:
    """Do the same on a node, which copies only from running containers."""
    output([*client, "image", "load"], content)
    image = ImageStore(node.path(node.data_root / "images")).find(NAME)
    text = Path(image.layers[0], "file").read_text()
    node.docker(f"rmi {NAME}")
    return text


@pytest.mark.parametrize("variant", variants())
def test_archive_that_either_store_loads_is_loaded(variant: str, lab: Lab) -> None:
    content, node = variants()[variant], docker(lab["m1"].socket)
    theirs = {it: text_in_engine(engine(lab, it), content) for it in STORES}
    print(variant, theirs)  # noqa: T201
    if variant == "nested indexes":  # Docker 26 loads it, but cannot create a container from it
        assert theirs["containerd"].startswith("create: ")
    else:
        assert TEXT in theirs.values()
    for load in (node, [str(HIVEWIRE), "-H", f"unix://{lab['m1'].socket}"]):
        assert text_on_node(lab["m1"], load, content) == TEXT


@pytest.mark.parametrize("variant", manifest_variants.variants(""))
def test_image_that_either_store_pulls_is_pulled(variant: str, lab: Lab) -> None:
    registry, node = lab.registry, lab["m1"]
    url, name = f"http://{registry.address}/missing", f"{registry.address}/{variant}:1"
    registry.images[f"{variant}:1"] = manifest_variants.variants(url)[variant]
    theirs = {}
    for store in STORES:
        registry.log.clear()
        client = engine(lab, store)
        done = subprocess.run([*client, "pull", name], capture_output=True, check=False)
        theirs[store] = done.returncode
        print(variant, store, done.stderr, "GET /missing" in dict(registry.log))  # noqa: T201
        subprocess.run([*client, "rmi", name], capture_output=True, check=False)
    assert 0 in theirs.values() or variant == "second"  # both give up after the first index
    node.docker(f"pull {name}")
    image = ImageStore(node.path(node.data_root / "images")).find(name)
    assert Path(image.layers[0], "file").read_text() == TEXT


def test_image_without_layers_runs_a_mounted_program(lab: Lab) -> None:
    node, mount = docker(lab["m1"].socket), f"--volume={shutil.which('busybox')}:/busybox:ro"
    theirs, ours = engine(lab, "classic"), [str(HIVEWIRE), "-H", f"unix://{lab['m1'].socket}"]
    for loader, client in ((theirs, theirs), (node, node), (ours, node)):
        output([*loader, "image", "load"], without_layers())
        output([*client, "history", NAME])
        run = [*client, "run", "--network=none", "--name=bare", mount, NAME, "/busybox", "env"]
        assert b"A=b" in output(run).split()
        output([*client, "rm", "bare"])
        output([*client, "rmi", NAME])


@pytest.mark.parametrize("store", STORES)
def test_saved_archives_are_exchanged_with_the_engine(store: str, lab: Lab) -> None:
    node, theirs = docker(lab["m1"].socket), engine(lab, store)

    def saved_by(client: Sequence[str]) -> bytes:
        output([*client, "load"], variants()["layer in plain"])
        saved = output([*client, "save", NAME])
        output([*client, "rmi", NAME])
        return saved

    assert text_in_engine(theirs, saved_by(node)) == TEXT
    assert text_on_node(lab["m1"], node, saved_by(theirs)) == TEXT
