"""Contents of the test registry's images, selected by image name.

| last part of the name | default command |
|---|---|
| `busybox`, `alpine`, `debian`, `ubuntu` | `sh`, which exits immediately without a TTY |
| a server with a well-known port (`redis`, `postgres`, ...) | HTTP on that port |
| any other | HTTP on port 80: the hostname at `/`, the tag at `/tag` |

Each image under `test/` exercises one feature (see `_FEATURES`). Images under `missing/` do not
exist, and images under `private/` require authentication (see `server`).
"""

import functools
import shutil
import struct
import subprocess
import tarfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from deploy.demo.registry.packing import Entry, Layer, PackedImage, directory, layer, pack, symlink

SHELLS = ("busybox", "alpine", "debian", "ubuntu")
PORTS = {
    "elasticsearch": 9200, "grafana": 3000, "mariadb": 3306, "memcached": 11211, "minio": 9000,
    "mongo": 27017, "mysql": 3306, "postgres": 5432, "prometheus": 9090, "rabbitmq": 5672,
    "redis": 6379, "registry": 5000,
}  # fmt: skip
"""Listening port of well-known servers, keyed by the last part of the image name."""
PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_BUSYBOX = shutil.which("busybox")
"""Found once, because a test may change PATH before it needs the first image."""
_SERVE = b"""#!/bin/sh
# serve PORT: serves the container's hostname over HTTP until it receives a signal
hostname > /srv/www/index.html
trap 'kill $!; exit 0' TERM INT QUIT
httpd -f -p "$1" -h /srv/www &
wait $!
"""
_PASSWD = b"""root:x:0:0:root:/root:/bin/sh
www-data:x:33:33:www-data:/srv/www:/bin/false
app:x:1000:1000:app:/home/app:/bin/sh
nobody:x:65534:65534:nobody:/:/bin/false
"""
_GROUP = b"""root:x:0:
www-data:x:33:app
app:x:1000:
nogroup:x:65534:
"""


def missing_requirement() -> str:
    """Return why images cannot be built on this host, or an empty string if they can."""
    return "" if _BUSYBOX else "needs busybox (package busybox-static)"


@functools.cache
def base() -> Layer:
    """Return the base layer: busybox with its applets, a few users, and the `serve` script.

    Raises:
        FileNotFoundError: If busybox is not installed.
    """
    if _BUSYBOX is None:
        raise FileNotFoundError(missing_requirement())
    listed = subprocess.run([_BUSYBOX, "--list"], capture_output=True, text=True, check=True)
    applets = [it for it in listed.stdout.split() if it != "busybox"]
    directories = ("bin", "dev", "etc", "home", "proc", "root", "run", "srv", "sys", "usr",
                   "usr/bin", "usr/local", "usr/local/bin", "var")  # fmt: skip
    return layer(
        [
            *map(directory, directories),
            directory("srv/www", 0o777),
            directory("home/app", uid=1000, gid=1000),
            directory("tmp", 0o1777),
            Entry("bin/busybox", Path(_BUSYBOX).read_bytes(), mode=0o755),
            *(symlink(f"bin/{applet}", "busybox") for applet in applets),
            symlink("usr/bin/env", "/bin/busybox"),
            Entry("etc/passwd", _PASSWD),
            Entry("etc/group", _GROUP),
            Entry("usr/local/bin/serve", _SERVE, mode=0o755),
        ]
    )


def image_of(name: str, tag: str) -> PackedImage | None:
    """Build the image for a repository name and tag, or return None if it does not exist."""
    if name.startswith("missing/"):
        return None
    kind = name.rpartition("/")[2]
    if name.startswith("test/"):
        make = _FEATURES.get(kind)
        return make() if make else None
    if kind in SHELLS:
        return _image(tag, {"Env": [PATH], "Cmd": ["sh"]})
    port = PORTS.get(kind, 80)
    return _image(
        tag, {"Env": [PATH], "Cmd": ["serve", str(port)], "ExposedPorts": {f"{port}/tcp": {}}}
    )


def _image(tag: str, config: Mapping[str, object]) -> PackedImage:
    return pack([base(), layer([Entry("srv/www/tag", tag.encode())])], config, is_docker=False)


def _of(
    config: Mapping[str, object], *layers: Sequence[Entry], is_docker: bool = False
) -> Callable[[], PackedImage]:
    """Return a function that builds an image from the base layer and additional layers."""
    full = {"Env": [PATH], "Cmd": ["serve", "80"], **config}
    return lambda: pack([base(), *map(layer, layers)], full, is_docker=is_docker)


def _whiteout(name: str) -> Entry:
    parent, _, last = name.rpartition("/")
    return Entry(f"{parent}/.wh.{last}")


PING = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0).decode()
"""The `security.capability` value for `cap_net_raw=ep`, as on Debian's ping (linux/capability.h).
"""
_LAYERS = (
    [
        directory("data"),
        Entry("data/old", b"old"),
        Entry("data/gone", b"gone"),
        directory("data/replaced"),
        Entry("data/replaced/inside", b"inside"),
        directory("opaque"),
        Entry("opaque/below", b"below"),
        Entry("data/first", b"linked"),
        Entry("data/second", kind=tarfile.LNKTYPE, link="data/first"),
    ],
    [
        _whiteout("data/gone"),
        Entry("data/old", b"new", mode=0o600, uid=1000, gid=1000),
        Entry("data/replaced", b"a file now"),
        directory("opaque"),
        Entry("opaque/above", b"above"),
        Entry("opaque/.wh..wh..opq"),
        Entry("data/attributed", b"x", attributes={"user.note": "kept"}),
        Entry("data/ping", b"x", attributes={"security.capability": PING}),
    ],
)
_FEATURES: dict[str, Callable[[], PackedImage]] = {
    # Whiteouts, opaque and replaced directories, and hard links, in /data and /opaque.
    "layers": _of({}, *_LAYERS),
    # An entrypoint with default arguments that a task can override.
    "entrypoint": _of({"Entrypoint": ["echo", "from the entry point:"], "Cmd": ["default"]}),
    "user": _of({"User": "app", "WorkingDir": "/home/app", "Env": [PATH, "COLOUR=blue"]}),
    # Files at the volume's mount point, which are copied into a new volume.
    "volume": _of(
        {"Volumes": {"/data": {}}},
        [directory("data", 0o750, 1000, 1000), Entry("data/seed", b"seed", uid=1000, gid=1000)],
    ),
    "nested-volume": _of({"Volumes": {"/db/data": {}}}),
    # Healthy once /tmp/well exists. Uses Docker's manifest format, as older images do.
    "health": _of(
        {
            "Healthcheck": {
                "Test": ["CMD-SHELL", "test -e /tmp/well"],
                "Interval": 200_000_000,
                "Timeout": 1_000_000_000,
                "Retries": 2,
            }
        },
        is_docker=True,
    ),
    "docker": _of({"StopSignal": "SIGQUIT", "Labels": {"kind": "docker"}}, is_docker=True),
}
