"""The HTTPS example and the first stack of README.md, on local clusters with the real nginx."""

from pathlib import Path

import pytest

from cluster.images.distribution.host_settings import REGISTRIES_CONF
from deploy.demo.registry.server import running_registry, write_registries_conf
from tests.e2e.lab import local_cluster, short_directory, wait_until
from tests.e2e.manual_pages import follow_readme
from tests.e2e.pebble import DIRECTORY, running_pebble
from tests.support.clusters.base import HIVEWIRE, run
from tests.support.prerequisites import program, requires
from tests.support.walkthrough import walkthrough
from tests.system.applications.images import NGINX
from tests.system.examples.images import EXAMPLES, serve_images

pytestmark = requires(*map(program, ("curl", "openssl", "pebble", "pebble-challtestsrv")))


def test_readme_deploys_first_stack_with_real_nginx(tmp_path: Path) -> None:
    with running_registry(images={"library/nginx:latest": NGINX.build()}) as registry:
        follow_readme(registry, tmp_path)


def test_https_serves_with_acme_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running_registry() as registry:
        serve_images(registry, "https")
        write_registries_conf(tmp_path / "registries.conf", registry.address)
        monkeypatch.setenv(REGISTRIES_CONF, str(tmp_path / "registries.conf"))
        with local_cluster(short_directory(), managers=1, workers=1) as layout:
            manager, worker = layout.nodes
            host, example = f"unix://{layout.socket(manager)}", EXAMPLES / "https"
            with (
                running_pebble(layout, worker, tmp_path, validation_s=0) as pebble,
                walkthrough(example / "README.md", example, {"DOCKER_HOST": host}) as reader,
            ):
                acme = f"--acme-directory {DIRECTORY} --acme-mail you@example.com --acme-agree"
                update = [HIVEWIRE, "-H", host, "swarm", "update", *acme.split()]
                run(*update, "--acme-ca", pebble.certificate)
                (tmp_path / "root.pem").write_text(pebble.root())
                reader.configure_curl(
                    f"cacert = {tmp_path}/root.pem",
                    f"connect-to = app.example.com::{worker.host_address}:",
                )

                reader.run("stack deploy")
                wait_until("the certificate is issued", reader.poll("service inspect"))
                output = wait_until("the site responds", reader.poll("curl"))
                assert "https://app.example.com/" in output
                assert "Server: nginx" in output
                reader.run("stack rm")
