"""The logins that commands send, compared with Docker's client on a mock of the Engine API."""

import base64
import json
import os
import random
import shutil
import subprocess
from collections.abc import Generator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import UnixStreamServer
from threading import Thread

import pytest
from click.testing import CliRunner

from cluster.cli.root import main
from cluster.client.stack.images import logins
from cluster.client.stack.images.logins import _default_helper
from cluster.images.registry import read_auth_untrusted
from tests.support.prerequisites import DOCKER, requires
from tests.unit.client.conftest import Shell
from tests.unit.client.stack.images.shop import IMAGE, REGISTRY, Shop

HUB = "https://index.docker.io/v1/"
SECRET = "hush:hush"  # noqa: S105
NOT_FOUND = "echo credentials not found in native keychain; exit 1"
ANONYMOUS = ("", "", "")
FIELDS = ("username", "password", "identitytoken")


def entry(user: str, password: str = SECRET) -> dict[str, str]:
    return {"auth": base64.b64encode(f"{user}:{password}".encode()).decode()}


def response(user: str) -> str:
    """Return the script of a credential helper that has a login."""
    return f"echo '{json.dumps({'Username': user, 'Secret': SECRET})}'"


@dataclass
class Laptop:
    """A home directory, and a daemon that records the `X-Registry-Auth` header of each pull."""

    home: Path
    headers: list[str] = field(default_factory=list)
    output: str = ""

    @property
    def host(self) -> str:
        return f"unix://{self.home}/s"

    def write(self, content: object, name: str = ".docker/config.json") -> None:
        (self.home / name).parent.mkdir(parents=True, exist_ok=True)
        (self.home / name).write_text(content if isinstance(content, str) else json.dumps(content))

    def install(self, helper: str, script: str) -> None:
        name = f"bin/docker-credential-{helper}"
        self.write(f'#!/bin/sh\nread -r key\necho "$1 $key" >>"$HOME/asked"\n{script}\n', name)
        (self.home / name).chmod(0o755)

    def run(self, *arguments: str, code: int = 0) -> str:
        result = CliRunner().invoke(main, ["-H", self.host, *arguments], catch_exceptions=False)
        assert result.exit_code == code, result.output
        assert "hush" not in result.output
        self.output = result.output
        return result.output

    def pull(self, image: str = IMAGE) -> tuple[str, ...]:
        """Return the user, the password and the identity token that `image pull` sends."""
        self.run("image", "pull", image)
        return self.last_login()

    def last_login(self) -> tuple[str, ...]:
        sent = read_auth_untrusted(self.headers.pop())
        return tuple(getattr(sent, name) for name in FIELDS)


@pytest.fixture
def laptop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[Laptop]:
    laptop = Laptop(tmp_path)
    for name in ("DOCKER_CONFIG", "REGISTRY_AUTH_FILE", "XDG_CONFIG_HOME", "XDG_RUNTIME_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")

    class Engine(BaseHTTPRequestHandler):
        def do_HEAD(self) -> None:
            self.send_response(200)
            self.send_header("Api-Version", "1.51")
            self.send_header("Content-Length", "0")
            self.end_headers()

        def do_POST(self) -> None:
            laptop.headers.append(self.headers.get(logins.LOGIN_HEADER, ""))
            self.do_HEAD()

        def log_message(self, format: str, *args: object) -> None: ...  # noqa: A002

    with UnixStreamServer(str(tmp_path / "s"), Engine) as server:
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield laptop
        server.shutdown()
        thread.join()


def generated_config(rng: random.Random, key: str) -> dict[str, object]:
    """Return a config.json with settings for the registry `key`, and for others like it."""
    spellings = [key] if key == HUB else [key, f"https://{key}", f"http://{key}/v1/", f"{key}/team"]
    others = ["registry.example.com:444", "registry.example.com.test", "example.com", "/v1/", ""]
    long = entry("long", SECRET * 9)["auth"]
    entries = [
        {},
        entry("ann"),
        entry("zoë", "pä?>~ß\0"),
        {"Auth": f"{long[:76]}\n{long[76:]}\n"},
        {"username": "plain", "password": SECRET},
        {"username": "old", "password": "old", **entry("new")},
        {**entry("0000", ""), "identitytoken": SECRET},
        {"IdentityToken": SECRET},
    ]
    auths = {it: entry("other") for it in rng.sample(others, 2)}
    if rng.random() < 0.9:
        auths[rng.choice(spellings)] = rng.choice(entries)
    helpers = {rng.choice(others[:3]): "other"}
    if rng.random() < 0.3:
        helpers[rng.choice([key, key, "docker.io"])] = rng.choice(["user", "token", "empty", ""])
    config: dict[str, object] = {"auths": auths, "credHelpers": helpers}
    if rng.random() < 0.3:
        config[rng.choice(["credsStore", "credsstore"])] = rng.choice(["user", "token", "empty"])
    return config


@requires(DOCKER)
def test_pull_sends_the_same_login_as_docker(laptop: Laptop) -> None:
    laptop.install("user", """echo "{\\"Username\\": \\"for $key\\", \\"Secret\\": \\"hush\\"}" """)
    laptop.install("token", response("<token>"))
    laptop.install("other", response("other"))
    laptop.install("empty", NOT_FOUND)
    keys = {
        "nginx": HUB,
        "team/web:1": HUB,
        "docker.io/team/web": HUB,
        "index.docker.io/team/web": HUB,
        IMAGE: REGISTRY,
        f"{REGISTRY}:5000/team/web": f"{REGISTRY}:5000",
        "localhost/web": "localhost",
        "[::1]:5000/web": "[::1]:5000",
    }
    environment = {name: os.environ[name] for name in ("HOME", "PATH")}
    seen: set[tuple[str, ...]] = set()
    for seed in range(60):
        rng = random.Random(seed)
        image, key = rng.choice(list(keys.items()))
        laptop.write(config := generated_config(rng, key))
        command = ["docker", "-H", laptop.host, "pull", "--quiet", image]
        subprocess.run(command, env=environment, check=True, capture_output=True)
        expected = laptop.last_login()
        assert laptop.pull(image) == expected, (seed, image, config)
        seen.add(expected)
    assert len(seen) >= 8


@pytest.mark.parametrize("command", ["pull", "push"])
@pytest.mark.parametrize("config", [{"credsStore": "a"}, {"credHelpers": {REGISTRY: "a"}}])
def test_image_commands_send_the_login_of_a_helper(
    laptop: Laptop, command: str, config: object
) -> None:
    laptop.install("a", response("ann"))
    laptop.write(config)
    laptop.run("image", command, IMAGE)
    assert read_auth_untrusted(laptop.headers[0]).serveraddress == REGISTRY
    assert laptop.last_login() == ("ann", SECRET, "")


async def test_deployments_ask_a_helper_once_and_store_its_token(
    laptop: Laptop, shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop.create(shell, laptop.home, monkeypatch)
    shop.is_private = True
    shop.services["other"] = {"image": f"{REGISTRY}/other"}
    shop.services["local"] = {"image": "host", "command": "run"}
    laptop.install("a", response("<token>"))
    laptop.write({"credsStore": "a"}, "config.json")
    assert "hush" not in await shop.deploy("--with-registry-auth")
    assert (laptop.home / "asked").read_text() == f"get {REGISTRY}\n"
    assert not shop.service("local").spec.task.registry_auth
    await shell.run("service", "create", "-d", "--with-registry-auth", "--name=shop_api", IMAGE)
    for name in ("web", "other", "api"):
        stored = read_auth_untrusted(shop.service(name).spec.task.registry_auth)
        assert stored.identitytoken == SECRET


async def test_denial_tells_a_missing_login_from_a_rejected_one(
    laptop: Laptop, shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop.create(shell, laptop.home, monkeypatch)
    await shop.deploy()
    shop.failure = "unauthorized: authentication required"
    missing = await shop.deploy("--with-registry-auth", code=1)
    assert missing.count(f"found no login for {REGISTRY} in {laptop.home}/config.json, ") == 1
    laptop.write({"auths": {REGISTRY: entry("ann")}}, "config.json")
    rejected = await shop.deploy("--with-registry-auth", code=1)
    assert "Your login was sent" in rejected
    assert "--with-registry-auth" not in rejected


def test_places_are_searched_in_order(laptop: Laptop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", f"{laptop.home}/run")
    assert (laptop.pull(), laptop.output) == (ANONYMOUS, "")
    for variable, value, name in [
        ("", "", ".config/containers/auth.json"),
        ("", "", "run/containers/auth.json"),
        ("REGISTRY_AUTH_FILE", "chosen.json", "chosen.json"),
        ("", "", ".docker/config.json"),
        ("DOCKER_CONFIG", "docker", "docker/config.json"),
    ]:
        if variable:
            monkeypatch.setenv(variable, f"{laptop.home}/{value}")
        laptop.write({"auths": {REGISTRY: entry(name)}}, name)
        assert laptop.pull()[0] == name
    monkeypatch.setenv("DOCKER_AUTH_CONFIG", json.dumps({"auths": {HUB: entry("variable")}}))
    assert laptop.pull()[0] == "docker/config.json"
    laptop.write({"credsStore": "missing"}, "docker/config.json")
    assert laptop.pull("nginx") == ("variable", SECRET, "")


@pytest.mark.parametrize("key", [HUB, "docker.io", "index.docker.io", "registry-1.docker.io"])
@pytest.mark.parametrize("name", [".docker/config.json", ".config/containers/auth.json"])
def test_login_for_docker_hub_goes_only_there(laptop: Laptop, name: str, key: str) -> None:
    laptop.write({"auths": {key: entry("ann")}}, name)
    for image in ("nginx", "team/web", "docker.io/team/web"):
        assert laptop.pull(image) == ("ann", SECRET, "")
    for image in (IMAGE, "Registry/web", "docker.io.test/web", "docker.io:5000/web"):
        assert laptop.pull(image) == ANONYMOUS


def test_podman_login_is_limited_to_its_namespace(laptop: Laptop) -> None:
    laptop.install("a", response("helper"))
    auths = {f"{REGISTRY}/{it}": entry(it) for it in ("team", "team/web")}
    config = {"auths": auths, "credHelpers": {"localhost": "a"}}
    laptop.write(config, ".config/containers/auth.json")
    users = [laptop.pull(f"{REGISTRY}/{it}")[0] for it in ("team/web:1", "team/db", "teams/web")]
    assert users == ["team/web", "team", ""]
    assert laptop.pull("localhost/web")[0] == "helper"


@pytest.mark.parametrize(
    ("script", "cause"),
    [
        (None, "not found in PATH"),
        ("exec sleep 60", "no response within 0.1 seconds"),
        ("echo the keychain is locked; exit 3", "exit status 3: the keychain is locked"),
        (f"{response('ann')}; exit 1", "exit status 1\n"),
        ("kill -9 $$", "killed by signal 9"),
        ("echo hush", "invalid response"),
        ("true", "invalid response"),
    ],
)
def test_broken_helper_fails_the_command_with_the_cause(
    laptop: Laptop, monkeypatch: pytest.MonkeyPatch, script: str | None, cause: str
) -> None:
    if "seconds" in cause:
        monkeypatch.setattr(logins, "HELPER_TIMEOUT_S", 0.1)
    if script is not None:
        laptop.install("a", script)
    laptop.write({"credsStore": "a"})
    error = laptop.run("image", "push", IMAGE, code=1)
    assert f"login for {REGISTRY} from docker-credential-a: {cause}" in error
    assert f"{laptop.home}/.docker/config.json" in error
    assert laptop.headers == []


def test_default_helper_is_used_only_without_a_configuration(
    laptop: Laptop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logins, "_default_helper", _default_helper)
    monkeypatch.setenv("PATH", f"{laptop.home}/bin")
    assert not shutil.which("pass")
    assert laptop.pull() == ANONYMOUS
    laptop.install("secretservice", "echo no D-Bus; exit 1")
    assert laptop.pull() == ANONYMOUS
    assert "warning: failed to get the login" in laptop.output
    laptop.install("secretservice", response("ann"))
    assert laptop.pull()[0] == "ann"
    laptop.write({"auths": {"example.com": {}}})
    assert laptop.pull() == ANONYMOUS


@pytest.mark.parametrize("auth", ["hush!", "aHVzaA==", "Omh1c2g=", "YTpodXNo/w==", "hüsh"])
def test_malformed_login_fails_only_its_registry(laptop: Laptop, auth: str) -> None:
    laptop.write({"auths": {REGISTRY: {"auth": auth}, HUB: entry("ann")}})
    error = laptop.run("image", "push", IMAGE, code=1)
    assert f"invalid login for {REGISTRY} in {laptop.home}/.docker/config.json" in error
    assert laptop.pull("nginx")[0] == "ann"


@pytest.mark.parametrize(
    ("content", "warning"),
    [
        ('{\n"auths" "hush"}', "config.json: Expecting ':' delimiter: line 2"),
        ('["hush"]', "config.json: expected a JSON object"),
        ("{\0}\0", "save it as UTF-8"),
    ],
)
def test_unusable_file_is_reported(laptop: Laptop, content: object, warning: str) -> None:
    laptop.write(content)
    assert laptop.pull() == ANONYMOUS
    assert warning in laptop.output


def test_registry_token_is_sent(laptop: Laptop) -> None:
    laptop.write({"auths": {REGISTRY: {"registrytoken": SECRET}}})
    laptop.run("image", "pull", IMAGE)
    assert read_auth_untrusted(laptop.headers.pop()).registrytoken == SECRET


@pytest.mark.parametrize("content", ["", "\n", "\ufeff{}\r\n", '{"auths": null}'])
def test_empty_file_is_not_reported(laptop: Laptop, content: str) -> None:
    laptop.write(content)
    assert (laptop.pull(), laptop.output) == (ANONYMOUS, "")


@pytest.mark.parametrize(
    "value",
    [
        "hush",
        json.dumps({"auths": {REGISTRY: {"auth": "hush"}}}),
        json.dumps({"auths": {REGISTRY: {"username": "ci", "password": SECRET}}}),
        json.dumps({"auths": {REGISTRY: entry("ci")}, "credsStore": "a"}),
    ],
)
def test_invalid_variable_is_reported_and_ignored(
    laptop: Laptop, monkeypatch: pytest.MonkeyPatch, value: str
) -> None:
    monkeypatch.setenv("DOCKER_AUTH_CONFIG", value)
    laptop.write({"auths": {REGISTRY: entry("ann")}})
    assert laptop.pull()[0] == "ann"
    assert "warning: ignored DOCKER_AUTH_CONFIG" in laptop.output
