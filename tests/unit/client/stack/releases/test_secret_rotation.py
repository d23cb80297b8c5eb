"""A deployment never restores a secret's retired value, and needs no copy of a deployed one."""

import hashlib
import json
import re
import shlex
from base64 import b64encode
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from cluster.model.label_names import STACK_LABEL
from cluster.model.secret_config import EMPTY_TEMPLATE, FileKind
from cluster.state.changes import Change, PutNetwork
from tests.unit.client.conftest import Shell

pytestmark = pytest.mark.promise("retired-secrets")
RETIRED = "retired value"


def write(name: str, content: str) -> None:
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(content)


def delete(name: str) -> None:
    Path(name).unlink()


@dataclass
class Shop:
    """The stack `shop`, whose service `web` reads one secret at /run/secrets/key."""

    shell: Shell

    async def run(self, command: str, code: int = 0, stdin: str = "") -> str:
        return await self.shell.run(*shlex.split(command), code=code, stdin=stdin)

    async def deploy(
        self, options: str = "", code: int = 0, *, name: str = "key", **definition: object
    ) -> str:
        web = {"image": "host", "command": "serve", "secrets": [{"source": name, "target": "key"}]}
        secrets = {name: definition or {"file": "key"}}
        write("compose.yaml", json.dumps({"services": {"web": web}, "secrets": secrets}))
        return await self.run(f"stack deploy --detach {options} shop", code)

    async def refusal(self, *, name: str = "key", **definition: object) -> str:
        """Return the error of a deployment, which a dry run predicts and which changes nothing."""
        before = self.shell.backend.snapshot()
        predicted = await self.deploy("--dry-run", 1, name=name, **definition)
        assert await self.deploy("", 1, name=name, **definition) == predicted
        self.shell.assert_unchanged(before)
        return predicted

    async def rotate(self, value: str, name: str = "shop_key") -> None:
        await self.run(f"secret update --detach {name} -", stdin=value)

    async def follow(self, error: str) -> None:
        """Run the commands in an error, with the file `key`."""
        commands = re.findall(r"`hivewire (.*?)`", error)
        assert commands, error
        for command in commands:
            await self.run(command.replace("FILE", "key"))

    def value(self) -> str:
        snapshot = self.shell.backend.snapshot()
        (web,) = snapshot.services.values()
        (reference,) = web.spec.task.secrets
        return snapshot.files[reference.id].data.decode()


@pytest.fixture
async def shop(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    """Return the stack, deployed with the value `first` from the file `key`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("cluster.client.commands.secret_config.wait_until_converged", _no_wait)
    monkeypatch.setattr("cluster.client.commands.service.wait_until_converged", _no_wait)
    write("key", "first")
    made = Shop(shell)
    await made.deploy()
    return made


def _no_wait(*_arguments: object, **_options: object) -> None:
    pass


@pytest.mark.parametrize("is_by_deployment", [False, True])
@pytest.mark.parametrize("values", [["second"], ["second", "third", "fourth"]])
async def test_stale_checkout_does_not_restore_a_retired_value(
    shop: Shop, values: list[str], *, is_by_deployment: bool
) -> None:
    for value in values:
        write("key", value)
        await (shop.deploy() if is_by_deployment else shop.rotate(value))
    write("key", "first")
    error = await shop.refusal()
    assert RETIRED in error
    assert ("secret update --rollback shop_key" in error) is (len(values) == 1)
    assert shop.value() == values[-1]

    await shop.follow(error)
    await shop.deploy()
    assert shop.value() == "first"
    write("key", values[-1])
    assert RETIRED in await shop.refusal()


async def test_value_stays_retired_after_its_version_is_removed(shop: Shop) -> None:
    await shop.rotate("second")
    await shop.run("secret update --detach --rollback shop_key")
    await shop.run("secret rm shop_key@2")
    write("key", "second")
    assert RETIRED in await shop.refusal()


async def test_variable_does_not_restore_a_retired_value(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.rotate("second")
    monkeypatch.setenv("KEY", "first")
    assert RETIRED in await shop.refusal(environment="KEY")


async def test_renamed_secret_does_not_restore_a_retired_value(shop: Shop) -> None:
    await shop.rotate("second")
    error = await shop.refusal(name="renamed")
    assert RETIRED in error
    await shop.follow(error)
    await shop.deploy(name="renamed")
    assert shop.value() == "first"


async def test_retired_values_are_found_if_a_service_names_one_version(shop: Shop) -> None:
    await shop.rotate("second")
    switch = "--secret-rm shop_key --secret-add source=shop_key@1,target=key"
    await shop.run(f"service update --detach {switch} shop_web")
    await shop.run("secret update --detach --rollback shop_key")
    write("key", "second")
    assert RETIRED in await shop.refusal(name="renamed")

    write("key", "third")
    await shop.deploy(name="renamed")
    write("key", "second")
    assert RETIRED in await shop.refusal(name="renamed")


async def test_reference_to_an_earlier_version_can_move_on(shop: Shop) -> None:
    for version in ("shop_key@1", "shop_key@2"):
        await shop.rotate(f"after {version}")
        secrets = {"key": {"file": "key"}, "previous": {"external": True, "name": version}}
        web = {"image": "host", "command": "serve", "secrets": list(secrets)}
        write("key", f"after {version}")
        write("compose.yaml", json.dumps({"services": {"web": web}, "secrets": secrets}))
        await shop.run("stack deploy --detach shop")


async def test_secret_can_be_renamed_with_its_current_value_and_back(shop: Shop) -> None:
    await shop.deploy(name="renamed")
    await shop.deploy()
    assert shop.value() == "first"


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("is_external", [False, True])
async def test_rotation_by_a_new_name_is_not_undone(
    shop: Shop, *, is_removed: bool, is_external: bool
) -> None:
    write("key2", "second")
    if is_external:
        await shop.run("secret create key2 key2")
        await shop.deploy(name="key2", external=True)
    else:
        await shop.deploy(name="key2", file="key2")
    if is_removed:
        await shop.run("secret rm shop_key")
    error = await shop.refusal()
    assert RETIRED in error
    await shop.follow(error)
    await shop.deploy()
    assert shop.value() == "first"


async def test_service_rollback_restores_no_retired_value(shop: Shop) -> None:
    write("key2", "second")
    await shop.deploy(name="key2", file="key2")
    assert "retired value" in await shop.run("service rollback --detach shop_web", 1)
    assert shop.value() == "second"


async def test_stack_rollback_restores_no_value_and_forgets_none(shop: Shop) -> None:
    write("key2", "second")
    await shop.deploy(name="key2", file="key2")
    await shop.run("stack rollback --detach shop 1")
    assert shop.value() == "second"
    assert RETIRED in await shop.refusal()


async def test_rotation_during_a_deployment_is_not_undone(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = shop.shell.backend.propose
    rotations = ["second"]

    async def rotate_after_the_plan(changes: Sequence[Change]) -> int:
        index = await propose(changes)
        if rotations and any(isinstance(it, PutNetwork) for it in changes):
            await shop.rotate(rotations.pop())
        return index

    await shop.run("service rm shop_web")
    await shop.run("network rm shop_default")
    monkeypatch.setattr(shop.shell.backend, "propose", rotate_after_the_plan)
    assert "secret shop_key was updated" in await shop.deploy(code=1)
    assert not shop.shell.backend.snapshot().services


async def test_config_can_return_to_earlier_content(shop: Shop) -> None:
    for content in ("a", "b", "a"):
        web = {"image": "host", "command": "serve", "configs": ["page"]}
        project = {"services": {"web": web}, "configs": {"page": {"content": content}}}
        write("other.yaml", json.dumps(project))
        await shop.run("stack deploy --detach -c other.yaml other")


async def test_no_output_has_a_value_or_its_hash(shop: Shop) -> None:
    await shop.rotate("second")
    output = await shop.refusal()
    for command in ("secret inspect shop_key shop_key@1", "service inspect shop_web"):
        output += await shop.run(command)
    files = shop.shell.backend.snapshot().files.values()
    output += repr([it for it in files if it.kind is FileKind.SECRET])
    digest = hashlib.sha256(b"first").digest()
    for form in (digest.hex()[:8], b64encode(digest)[:8].decode(), repr(digest[:4])[2:-1]):
        assert form not in output
    assert b64encode(b"first").decode() not in output


async def test_missing_file_keeps_the_deployed_value_in_any_checkout(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.rotate("second")
    (tmp_path / "colleague").mkdir()
    monkeypatch.chdir(tmp_path / "colleague")
    output = await shop.deploy(file="./key", labels={"team": "a"})
    assert "note: secret shop_key keeps its deployed value, because key is missing" in output
    assert "unchanged secret" not in await shop.deploy(file="./key", labels={"team": "a"})
    assert shop.value() == "second"
    assert '"team": "a"' in await shop.run("secret inspect shop_key")


@pytest.mark.parametrize(
    ("name", "definition", "reason"),
    [
        ("key", {"file": "typo"}, "it was deployed from key"),
        ("new", {"file": "key"}, "No such file"),
        ("key", {"file": "key", "template_driver": "golang"}, "template_driver"),
    ],
)
async def test_missing_file_is_an_error_if_the_definition_has_changed(
    shop: Shop, name: str, definition: dict[str, object], reason: str
) -> None:
    delete("key")
    assert reason in await shop.refusal(name=name, **definition)


async def test_path_is_recorded_without_a_change_if_another_client_deployed_the_secret(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KEY", "first")
    await shop.deploy(environment="KEY")
    delete("key")
    assert "deploy once with the file" in await shop.refusal()
    write("key", "first")
    assert "update" not in await shop.deploy()
    delete("key")
    assert "keeps its deployed value" in await shop.deploy()


async def test_missing_file_of_a_certificate_is_not_skipped_as_unused(shop: Shop) -> None:
    labels = {"hivewire.https": "a.test", "hivewire.https.tls": "shop_key"}
    web = {"image": "host", "command": "serve", "deploy": {"labels": labels}}
    project = {"services": {"web": web}, "secrets": {"key": {"file": "typo"}}}
    write("compose.yaml", json.dumps(project))
    assert "failed to read" in await shop.run("stack deploy --dry-run shop", code=1)


async def test_value_of_another_secret_is_not_retired(shop: Shop) -> None:
    await shop.run("secret create other -", stdin="shared")
    await shop.rotate("second")
    write("key", "shared")
    await shop.deploy()
    assert shop.value() == "shared"


async def test_config_does_not_share_retired_values_with_a_secret_of_its_name(shop: Shop) -> None:
    await shop.rotate("second")
    web = {"image": "host", "command": "serve", "configs": ["key"]}
    project = {"services": {"web": web}, "configs": {"key": {"name": "shop_key", "file": "key"}}}
    write("other.yaml", json.dumps(project))
    await shop.run("stack deploy --detach -c other.yaml other")
    files = shop.shell.backend.snapshot().files.values()
    assert not any(it.retired for it in files if it.kind is FileKind.CONFIG)


async def test_secret_becomes_empty_only_under_another_name(shop: Shop) -> None:
    write("key", "")
    assert "is empty, but has a deployed value" in await shop.refusal()
    for name, value in (("a", ""), ("a", ""), ("a", "second"), ("b", "")):
        write("key", value)
        await shop.deploy(name=name)
    assert shop.value() == EMPTY_TEMPLATE.decode()


async def test_value_that_was_current_last_is_forgotten_last(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.api.admission.retired_secrets.RETIRED_VALUES_MAX", 1)
    await shop.rotate("second")
    await shop.run("secret update --detach --rollback shop_key")
    await shop.rotate("third")
    await shop.run("secret rm shop_key@1")
    assert RETIRED in await shop.refusal()


async def test_refusal_suggests_creating_a_secret_whose_current_version_was_removed(
    shop: Shop,
) -> None:
    await shop.rotate("second")
    await shop.run("service rm shop_web")
    await shop.run("secret rm shop_key")
    await shop.follow(await shop.refusal())
    await shop.deploy()
    assert shop.value() == "first"


@pytest.mark.parametrize(
    ("existing", "commands"),
    [("first", ["service update"]), ("other", ["secret update", "service update"])],
)
async def test_refusal_suggests_only_the_needed_commands_if_the_new_name_exists(
    shop: Shop, existing: str, commands: list[str]
) -> None:
    await shop.rotate("second")
    label = f"{STACK_LABEL}=shop"
    await shop.run(f"secret create --label {label} shop_renamed -", stdin=existing)
    error = await shop.refusal(name="renamed")
    assert re.findall(r"`hivewire (\w+ \w+)", error) == commands
    await shop.follow(error)
    assert shop.value() == "first"


async def test_secret_that_a_service_keeps_may_have_the_retired_value_of_another(
    shop: Shop,
) -> None:
    write("key", "second")
    write("previous", "first")
    secrets = {"key": {"file": "key"}, "previous": {"file": "previous"}}
    for command in ("serve", "serve --verbose"):
        web = {"image": "host", "command": command, "secrets": list(secrets)}
        write("both.yaml", json.dumps({"services": {"web": web}, "secrets": secrets}))
        await shop.run("stack deploy --detach -c both.yaml shop")
