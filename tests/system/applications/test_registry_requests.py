"""The manifest requests of a stack on seven nodes, which Docker Hub would count."""

import base64
import json
from collections import Counter
from pathlib import Path

import pytest

from deploy.demo.registry.images import image_of
from deploy.demo.registry.server import PASSWORD, USER
from tests.system.applications.lab import running_lab

NODES = 7


def test_new_image_costs_two_requests_and_an_unchanged_one_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    with running_lab(managers=2, workers=NODES - 2) as lab:
        registry, m1, m2 = lab.registry, lab["m1"], lab["m2"]
        login = {"auth": base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()}
        (tmp_path / "config.json").write_text(json.dumps({"auths": {registry.address: login}}))
        images = {"web": "nginx:1", "api": f"{registry.address}/private/api:2"}
        services = {
            name: {"image": it, "deploy": {"mode": "global"}} for name, it in images.items()
        }
        stack = json.dumps({"services": services})
        deploy = "stack deploy --detach --with-registry-auth -c - shop"

        def counted() -> Counter[str]:
            for name in images:
                m1.wait_running(f"shop_{name}", NODES)
            found = Counter(it.split()[1] for it in registry.manifest_gets)
            registry.requests.clear()
            return found

        m1.hivewire(deploy, stdin=stack)
        costs = {"new": counted()}
        for name, client in {"same manager": m1.hivewire, "other manager": m2.hivewire}.items():
            client(deploy, stdin=stack)
            costs[name] = counted()
        m1.docker(deploy, stdin=stack)
        costs["docker"] = counted()
        assert costs == {
            "new": {"library/nginx": 2, "private/api": 2},
            "same manager": {},
            "other manager": {},
            "docker": {},
        }

        registry.images["library/nginx:1"] = moved = image_of("nginx", "moved")
        m2.hivewire(deploy, stdin=stack)
        assert moved.index.digest in m2.docker("service inspect shop_web")
