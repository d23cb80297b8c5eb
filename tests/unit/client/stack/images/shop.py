"""A stack, and a registry whose tags a test can move."""

import json
import re
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from cluster.images.distribution.messages import (
    Call,
    Done,
    GetManifest,
    Reply,
    Resolve,
    Target,
)
from cluster.model.local_image import ImageTag
from cluster.model.service import Platform, Service
from cluster.state.changes import SetImageTag
from deploy.demo.registry.images import image_of
from tests.fakes.registry import failure, scripted
from tests.unit.client.conftest import Shell

REGISTRY = "registry.example.com"
IMAGE = f"{REGISTRY}/web:latest"
DIGEST = f"sha256:{'a' * 64}"
FAILURES = [
    "toomanyrequests: You have reached your pull rate limit",
    "unauthorized: authentication required",
    "dial tcp 192.0.2.1:443: connect: connection refused",
    "manifest unknown",
]


@dataclass
class Shop:
    """The stack `shop`, and the registry of its image."""

    shell: Shell
    version: str = "1"
    """The content of every tag."""
    failure: str = ""
    """The registry's answer to every request, if it fails."""
    is_private: bool = False
    services: dict[str, object] = field(default_factory=lambda: {"web": {"image": IMAGE}})
    _served: dict[str, bytes] = field(default_factory=dict)

    @classmethod
    def create(cls, shell: Shell, directory: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
        """Return a shop whose project and logins are in `directory`."""
        monkeypatch.chdir(directory)
        monkeypatch.setenv("DOCKER_CONFIG", str(directory))
        shop = cls(shell)
        monkeypatch.setattr(shell.backend.images, "registry", scripted(shop.answer))
        return shop

    async def answer(self, target: Target, call: Call) -> AsyncGenerator[Reply]:
        image = image_of("nginx", self.version)
        assert image is not None
        self._served |= {it.digest: it.content for it in (image.index, *image.manifests)}
        if self.failure:
            yield failure(self.failure)
        elif self.is_private and not target.credentials:
            yield failure("unauthorized: authentication required")
        elif isinstance(call, Resolve):
            yield Done(target.reference.digest or image.index.digest)
        elif isinstance(call, GetManifest):
            yield Done(call.digest, self._served.get(call.digest, b""))
        else:
            yield failure("blob unknown")

    async def deploy(self, options: str = "", code: int = 0) -> str:
        document = {"services": self.services, "volumes": {"data": None}}
        Path("compose.yaml").write_text(json.dumps(document))  # noqa: ASYNC240
        return await self.shell.run("stack", "deploy", "-d", *options.split(), "shop", code=code)

    async def refusal(self, options: str = "") -> str:
        """Return the error of a deployment, which a dry run predicts and which changes nothing."""
        before = self.shell.backend.snapshot()
        predicted = await self.deploy(f"{options} --dry-run", code=1)
        assert await self.deploy(options, code=1) == predicted
        self.shell.assert_unchanged(before)
        assert "unchanged" not in predicted
        return predicted

    def service(self, name: str = "web") -> Service:
        services = self.shell.backend.snapshot().services.values()
        return next(it for it in services if it.spec.name == f"shop_{name}")

    def image(self, name: str = "web") -> str:
        return self.service(name).spec.task.image


def named_option(error: str) -> str:
    (option,) = re.findall(r"`(--resolve-image \w+)`", error)
    return str(option)


async def upload(shell: Shell, digest: str = DIGEST) -> None:
    """Record the tag `own:1` as a manager does after an upload."""
    node = next(iter(shell.backend.snapshot().nodes))
    tag = ImageTag(digest, node, Platform("linux", "amd64"))
    await shell.backend.commit([SetImageTag("docker.io/library/own:1", tag)])
