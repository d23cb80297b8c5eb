"""Replacements for the public images that the examples name, so that no registry is needed.

Each contains the real program, from Debian or conda-forge, with the entry point, user and paths of
the public image.
"""

import re
from dataclasses import dataclass
from pathlib import Path

from deploy.demo.registry.images import PATH, base
from deploy.demo.registry.packing import Entry, PackedImage, layer, pack
from deploy.demo.registry.server import Registry
from tests.support.conda import conda_program
from tests.support.images import libraries_of
from tests.system.applications.images import NGINX, POSTGRES, Image
from tests.system.applications.lab import on_host_network

EXAMPLES = Path(__file__).parents[3] / "deploy/examples"


@dataclass(frozen=True)
class CondaImage:
    """The recipe of an image that contains busybox and one Go program from conda-forge.

    Attributes:
        name: Name of the package and of its program, which is the image's entry point.
        version: Exact version of the package.
    """

    name: str
    version: str

    def build(self) -> PackedImage:
        """Return the image. The first call on a host downloads the package."""
        binary = conda_program(self.name, self.version)
        # A position-independent Go program needs the dynamic loader, although ldd lists nothing.
        files = {it[1:]: Path(it) for it in libraries_of("/bin/sh")}
        files[f"bin/{self.name}"] = binary
        entries = [Entry(name, path.read_bytes(), mode=0o755) for name, path in files.items()]
        config = {"Env": [PATH], "Entrypoint": [self.name]}
        return pack([base(), layer(entries)], config, is_docker=False)


ADMINER = Image(
    "adminer",
    ("adminer", "php-cli", "php-cgi", "php-pgsql"),
    {"Cmd": ["php", "-S", "[::]:8080", "-t", "/var/www/html"], "User": "www-data"},
    "mkdir -p /var/www/html; ln -s /usr/share/adminer/adminer.php /var/www/html/index.php",
)
TRAEFIK = CondaImage("traefik", "3.7.1")
PROMETHEUS = Image(
    "prometheus",
    ("prometheus",),
    {
        "Entrypoint": ["prometheus"],
        "Cmd": ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"],
        "User": "nobody",
        "Volumes": {"/prometheus": {}},
    },
    "install -d -o nobody /prometheus",
)
RECIPES: dict[str, Image | CondaImage] = {
    "adminer:4": ADMINER,
    "nginx:stable": NGINX,
    "postgres:15": POSTGRES,
    "prom/prometheus:v3.13.4": PROMETHEUS,
    "traefik:v3.7": TRAEFIK,
}
"""Recipes by image reference."""


def serve_images(registry: Registry, example: str) -> None:
    """Add the images of an example to the registry.

    Raises:
        KeyError: If an image has no recipe. The registry would serve a placeholder for it.
    """
    compose = (EXAMPLES / example / "compose.yaml").read_text()
    for reference in re.findall(r"^ +image: (\S+)", compose, re.MULTILINE):
        name = reference if "/" in reference else f"library/{reference}"
        if name not in registry.images:
            registry.images[name] = on_host_network(RECIPES[reference].build)
