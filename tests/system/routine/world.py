"""A shop with PostgreSQL on two servers, its operator's laptop, and a host for backups."""

import http.client
import re
import shutil
import threading
from collections import Counter
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from deploy.demo.registry.server import running_registry, write_registries_conf
from tests.e2e.lab import wait_until
from tests.support.conda import conda_program
from tests.support.walkthrough import Walkthrough, walkthrough
from tests.system.applications.images import POSTGRES
from tests.system.machines.hosts import CHECKOUT, GATEWAY, PACKAGES, Host, Site

RESTIC_VERSION = "0.18.1"
PROJECT = Path("/srv/shop")
SETUP_PAGE = "Create the administrator"
_ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin", "HOME": "/root", "BUILDAH_ISOLATION": "chroot"}
_RECORDER_PORT = 8000
_RECORDER = """
mkdir -p /srv/www/cgi-bin; : >/srv/requests
printf '#!/bin/sh\\necho "$PATH_INFO" >>/srv/requests; echo' >/srv/www/cgi-bin/record
chmod +x /srv/www/cgi-bin/record
systemd-run busybox httpd -f -h /srv/www -p
""".strip()
_CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout - -subj /CN=shop"
    " -addext subjectAltName=DNS:shop.example.com,DNS:staging.example.com"
)
_IMAGE_FILES = """
mkdir -p web/root/bin; cp $(command -v busybox) web/root/bin
for it in sh cat httpd wget xargs printf head; do ln -s busybox web/root/bin/$it; done
psql=$(ls /usr/lib/postgresql/*/bin/psql | tail -1); cp $psql web/root/bin
cp --parents --dereference $(ldd $psql | grep -o '/[^ ]*') web/root
"""


def inside(host: Host, path: str | Path) -> Path:
    """Return the real host's path to a file of a test host."""
    return Path(f"/proc/{host.pid}/root{path}")


def fetch(address: str, port: int = 8080) -> str:
    """Return the shop's page. Raises `OSError` unless the request succeeds."""
    with closing(http.client.HTTPConnection(address, port, timeout=10)) as client:
        try:
            client.request("GET", "/")
            response = client.getresponse()
            body = response.read().decode()
        except http.client.HTTPException as error:
            raise OSError(repr(error)) from error
    if response.status != http.client.OK:
        raise OSError(f"status {response.status}")
    return body


@contextmanager
def visitors(host: Host, last_page: str) -> Generator[Counter[str]]:
    """Count the pages that a host serves, from now until it serves `last_page` after the block."""
    pages, stop = Counter[str](), threading.Event()

    def visit() -> None:
        while not stop.wait(0.2):
            try:
                pages[fetch(host.address)] += 1
            except OSError:
                continue

    with ThreadPoolExecutor(1) as executor:
        visiting = executor.submit(visit)
        try:
            yield pages
            before = pages[last_page]
            wait_until("the shop is back", lambda: pages[last_page] > before, seconds=180)
        finally:
            stop.set()
    visiting.result()


class World:
    """The hosts of the guides. `vault` is also the monitor and the mail server."""

    def __init__(self, site: Site, stack: ExitStack, directory: Path) -> None:
        """Start the hosts outside the cluster, which run until `stack` is closed."""
        self._site = site
        self._directory = directory
        self._restic = conda_program("restic", RESTIC_VERSION)
        images = {"library/postgres:15": POSTGRES.build()}
        self.laptop = stack.enter_context(site.laptop("laptop"))
        stack.enter_context(site.joined())
        registry = stack.enter_context(running_registry(images=images, host=GATEWAY))
        write_registries_conf(directory / "registries.conf", registry.address)
        self.vault = stack.enter_context(site.host("vault"))
        self.vault.run(
            f"useradd --create-home --password '*' backups; {_RECORDER} {_RECORDER_PORT}"
        )
        self._recorder = f"{self.vault.address}:{_RECORDER_PORT}/cgi-bin/record"
        self._prepare(self.laptop)
        shutil.copytree(Path(__file__).with_name("shop"), inside(self.laptop, PROJECT))
        self.operate(
            f"{_IMAGE_FILES} openssl rand -hex 16 >db_password;"
            f" echo MAIL_SERVER={self._recorder} >.env"
        )
        self._servers = stack.enter_context(ExitStack())

    def server(self, name: str) -> Host:
        """Start a host without hivewire, which runs until `destroy_servers`."""
        host = self._servers.enter_context(self._site.server(name))
        self._prepare(host)
        shutil.copy(shutil.which("haproxy") or "haproxy", inside(host, "/usr/sbin"))
        return host

    def destroy_servers(self) -> None:
        """Kill every server, and discard its files."""
        self._servers.close()

    def create_cluster(self, manager: Host, *workers: Host) -> None:
        """Make a new cluster the laptop's default. Its manager gets the database."""
        options = f"--package {PACKAGES}"
        self.operate(f"hivewire machine init {options} --label database=true admin@{manager.name}")
        for worker in workers:
            self.operate(f"hivewire machine add {options} admin@{worker.name}")
        self.operate(f"{_CERTIFICATE} | hivewire secret create certificate -")

    def operate(self, script: str, *, status: int = 0) -> str:
        """Run a script in the project's directory on the laptop."""
        return self.laptop.run(f"cd {PROJECT}; {script}", status=status)

    def sql(self, statement: str, stack: str = "shop") -> None:
        """Run a statement, which must not contain double quotes, in a stack's database."""
        self.operate(f'hivewire exec {stack}_db -- psql -U postgres -c "{statement}"')

    def requests(self) -> list[str]:
        """Return the paths that the monitor and the mail server were asked for."""
        return inside(self.vault, "/srv/requests").read_text().split()

    @contextmanager
    def reading(
        self, guide: str, section: str = "", host: Host | None = None
    ) -> Generator[Walkthrough]:
        """Follow a guide or one of its sections, on a server or in the project's directory."""
        text = (CHECKOUT / "docs/guides" / guide).read_text()
        if section:
            (text,) = (it for it in re.split("(?m)^## ", text) if it.startswith(f"{section}\n"))
        page = self._directory / guide
        page.write_text(text.replace("https://monitor.example.com", f"http://{self._recorder}"))
        directory = Path("/") if host else PROJECT
        with walkthrough(page, directory, _ENVIRONMENT, host_pid=(host or self.laptop).pid) as it:
            yield it

    def _prepare(self, host: Host) -> None:
        host.run(f"ip route add default via {GATEWAY}")
        host.prepare_for_images((self._directory / "registries.conf").read_text())
        shutil.copy(self._restic, inside(host, "/usr/bin"))
