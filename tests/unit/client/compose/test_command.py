"""`hivewire stack` against the real API with an in-memory backend."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.client.connection.api import Client
from cluster.client.errors import CliError
from cluster.client.stack import progress
from cluster.client.stack.prediction import missing_source_error
from cluster.client.terminal import service_watch
from cluster.model.access import AccessPolicy, access_policy, service_names
from cluster.model.secret_config import CONFIG_BYTES_MAX
from cluster.model.service import ServiceSpec, UpdateState, UpdateStatus
from cluster.model.templates import expand
from cluster.state.changes import PutService
from cluster.state.secrets_configs import references
from tests.unit.client.conftest import Shell

FIRST = """
services:
  web:
    image: host
    command: [sleep, "1"]
    networks: [front]
    ports: ["80:80"]
    deploy: {replicas: 2}
  old: {image: host, command: "true", ports: ["81:81"]}
networks: {front: {}}
"""
SECOND = """
services:
  web:
    image: host
    command: [sleep, "2"]
    networks: [front]
    ports: ["80:80"]
    deploy: {replicas: 3}
  new: {image: host, command: "true", networks: [front], ports: ["81:81"]}
networks: {front: {}}
"""


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = tmp_path / "My Shop"
    directory.mkdir()
    monkeypatch.chdir(directory)
    monkeypatch.setattr(progress, "MONITOR_S", 0.0)
    monkeypatch.setattr(service_watch, "FAILURES_MAX", 1)
    return directory


async def test_deploy_prints_and_applies_changes(shell: Shell, here: Path) -> None:
    (here / "compose.yaml").write_text(FIRST)

    planned = await shell.run("stack", "deploy", "--dry-run")
    assert planned.splitlines() == [
        "+ create    network myshop_front",
        "+ create    network myshop_default",
        "+ create    service myshop_web",
        "+ create    service myshop_old",
    ]
    assert "nothing found" in await shell.run("stack", "ps", "myshop", code=1)

    assert "myshop_web               2/2  running" in await shell.run("stack", "deploy")
    again = await shell.run("stack", "deploy", "--detach")
    assert [line.split()[0] for line in again.splitlines()[:4]] == ["unchanged"] * 4
    (node,) = shell.backend.snapshot().nodes.values()
    assert again.splitlines()[4:] == [
        "Submitted release 1 of myshop",
        f"  myshop_old             {node.address}:81 (or any other node)",
        f"  myshop_web             {node.address}:80 (or any other node)",
    ]

    (here / "compose.yaml").write_text(SECOND)
    changed = await shell.run("stack", "deploy", "--detach", "--prune")
    assert changed.splitlines()[:7] == [
        "- remove    service myshop_old",
        "  unchanged network myshop_front",
        "~ update    service myshop_web",
        "      Mode.Replicated.Replicas: 2 -> 3",
        "      Args: changed",
        "+ create    service myshop_new",
        "Submitted release 2 of myshop",
    ]
    assert await shell.run("stack", "ls", "--format", "{{.Name}} {{.Services}}") == "myshop 2\n"
    names = await shell.run("stack", "services", "myshop", "--format", "{{.Name}}")
    assert names.split() == ["myshop_new", "myshop_web"]
    removed = await shell.run("stack", "rm", "myshop")
    assert "Removed network myshop_front" in removed


async def test_deploy_accepts_labels_that_need_a_network_it_creates(
    shell: Shell, here: Path
) -> None:
    (here / "compose.yaml").write_text("""
services:
  db:
    image: host
    command: "true"
    deploy: {labels: {hivewire.allow: api, hivewire.balance: local}}
  api: {image: host, command: "true"}
""")
    await shell.run("stack", "deploy", "--detach")
    policy = await shell.run("service", "inspect", "--format={{json .AccessPolicy}}", "myshop_db")
    assert policy == '{"Services":["myshop_api","myshop_db"],"Attachments":[]}\n'


async def test_new_attach_constraint_of_an_existing_network_is_rejected(
    shell: Shell, here: Path
) -> None:
    stack = """
services: {a: {image: host, command: "true", networks: [open]}}
networks: {open: {attachable: true, labels: [%s]}}
"""
    (here / "stack.yml").write_text(stack % "")
    await shell.run("stack", "deploy", "--detach", "x")
    (here / "stack.yml").write_text(stack % "hivewire.attach.constraint=node.role==manager")
    assert "a network cannot be changed" in await shell.run("stack", "deploy", "x", code=1)


async def test_deploy_reports_all_errors_and_changes_nothing(shell: Shell, here: Path) -> None:
    (here / "stack.yml").write_text("""
services:
  a: {image: host, command: "true", networks: [ours, theirs]}
  b: {image: host, command: "true", deploy: {placement: {constraints: [nonsense]}}}
  c: {image: host, command: "true", deploy: {resources: {limits: {memory: 1k}}}}
networks:
  ours: {driver_opts: {encrypted: "maybe"}}
  theirs: {external: true}
""")
    output = await shell.run("stack", "deploy", "x", code=1)

    lines = output.splitlines()
    assert [line.partition(": ")[0] for line in lines[:-1]] == [
        "stack.yml:8", "stack.yml:7", "stack.yml:4", "stack.yml:5",
    ]  # fmt: skip
    assert "external network theirs does not exist: create it first" in lines[0]
    assert lines[-1] == "Nothing was changed."
    assert "ours" not in await shell.run("network", "ls", "--format", "{{.Name}}")


@pytest.mark.parametrize("kind", ["secret", "config"])
async def test_unusable_content_is_rejected_before_any_change(
    shell: Shell, here: Path, kind: str
) -> None:
    files = f"{kind}s: {{key: {{file: ./key, name: myshop_key}}, more: {{file: ./more}}}}\n"
    (here / "compose.yaml").write_text(FIRST + files)
    (here / "key").write_text("one")
    (here / "more").write_bytes(bytes(CONFIG_BYTES_MAX))
    refused = await shell.run("stack", "deploy", "--detach", code=1)
    assert f"{kind}s.more.file: {here}/more is too large: expected a {kind} of less" in refused
    assert not shell.backend.snapshot().services
    assert await shell.run(kind, "ls", "--quiet") == ""

    (here / "more").write_text("more")
    await shell.run("stack", "deploy", "--detach")
    (here / "key").write_text("two")
    refused = await shell.run("stack", "deploy", "--detach", "other", code=1)
    assert f"{kind} myshop_key: exists outside this stack with other content" in refused
    (here / "key").write_bytes(bytes(CONFIG_BYTES_MAX))
    (here / "compose.yaml").write_text(SECOND + files)
    refused = await shell.run("stack", "deploy", "--detach", "--prune", code=1)
    assert f"{kind}s.key.file: {here}/key is too large" in refused
    names = await shell.run("stack", "services", "myshop", "--format", "{{.Name}}")
    assert names.split() == ["myshop_old", "myshop_web"]


@pytest.mark.promise("minimal-update")
@pytest.mark.parametrize("kind", ["secret", "config"])
async def test_changed_content_is_deployed_in_one_update_with_the_other_changes(
    shell: Shell, here: Path, kind: str
) -> None:
    def write(content: str, argument: int) -> None:
        (here / "stack.yml").write_text(f"""
services:
  web: {{image: host, command: sleep {argument}, {kind}s: [key]}}
  worker: {{image: host, command: work, {kind}s: [key]}}
  db: {{image: host, command: serve}}
{kind}s: {{key: {{file: ./key}}}}
""")
        (here / "key").write_text(content)

    def content(spec: ServiceSpec | None) -> list[bytes]:
        assert spec is not None
        return [shell.backend.snapshot().files[it].data for it in references(spec.task)]

    write("hunter1", 1)
    await shell.run("stack", "deploy", "--detach", "x")
    await shell.run("service", "create", "-d", "--name=guest", f"--{kind}=x_key", "host", "true")
    write("hunter2", 2)
    before = shell.backend.snapshot()
    planned = await shell.run("stack", "deploy", "--dry-run", "x")
    assert shell.backend.snapshot() is before
    assert planned.splitlines()[1:] == [
        f"~ update    {kind}  x_key",
        "      also updates service guest",
        "~ update    service x_web",
        "      Args: changed",
        f"      {kind} x_key: new content",
        "~ update    service x_worker",
        f"      {kind} x_key: new content",
        "  unchanged service x_db",
    ]

    await shell.run("stack", "deploy", "--detach", "x")
    for service in shell.backend.snapshot().services.values():
        if service.spec.name != "x_db":  # a second update would have replaced the previous spec
            assert content(service.previous_spec) == [b"hunter1"]
            assert content(service.spec) == [b"hunter2"]
    assert "~" not in await shell.run("stack", "deploy", "--dry-run", "x")
    await shell.run("service", "rm", "guest")
    await shell.run("stack", "rm", "x")
    assert not shell.backend.snapshot().files


async def test_deploy_reports_why_tasks_fail_to_start(shell: Shell, here: Path) -> None:
    (here / "stack.yml").write_text("services: {a: {image: host, command: gone}}")
    shell.backend.rejection = "no such command: gone"
    output = await shell.run("stack", "deploy", "x", code=1)
    assert "x_a failed to start (0 of 1 running): no such command: gone" in output
    assert "\n  task x_a.1 on n1: no such command: gone" in output


async def test_deploy_fails_when_update_is_rolled_back(shell: Shell, here: Path) -> None:
    (here / "stack.yml").write_text("services: {a: {image: host, command: serve}}")
    await shell.run("stack", "deploy", "x")
    (service,) = shell.backend.snapshot().services.values()
    rolled_back = UpdateStatus(UpdateState.ROLLBACK_COMPLETED, 1.0, "rollback completed")
    await shell.backend.commit([PutService(replace(service, update_status=rolled_back))])

    daemon = Client(f"unix://{shell.socket}")
    with pytest.raises(CliError, match=r"x_a failed to start.*the update was rolled back"):
        await asyncio.to_thread(progress.wait_until_up, daemon, "x", frozenset[str](), quiet=True)
    assert "running" in await shell.run("stack", "deploy", "x")  # an earlier rollback is ignored


@pytest.mark.parametrize(
    ("text", "reason"),
    [("", "is empty"), ("# later", "is empty"), ("services: {}", "has no services")],
)
async def test_file_without_services_is_rejected(
    shell: Shell, here: Path, text: str, reason: str
) -> None:
    (here / "stack.yml").write_text(text)
    assert reason in await shell.run("stack", "deploy", "x", code=1)


async def test_redeploy_is_unchanged_when_the_file_omits_defaults(shell: Shell, here: Path) -> None:
    (here / "compose.yaml").write_text("""
services:
  web:
    image: host
    command: "true"
    ports: [{target: 80, published: 80}]
    deploy: {restart_policy: {delay: 1s}, update_config: {delay: 1s}}
  agent: {image: host, command: "true", networks: [host]}
networks: {host: {external: true}}
""")
    await shell.run("stack", "deploy", "--detach")
    again = await shell.run("stack", "deploy", "--detach")
    words = [line.split()[0] for line in again.splitlines()]
    assert words == [*["unchanged"] * 3, "Submitted", "myshop_web"]


async def test_env_file_sets_the_stack_name_and_the_profiles(shell: Shell, here: Path) -> None:
    (here / ".env").write_text("COMPOSE_PROJECT_NAME=paper\nCOMPOSE_PROFILES=a, full\n")
    (here / "compose.yaml").write_text("services: {web: {image: nginx, profiles: [full]}}")
    planned = await shell.run("stack", "deploy", "--dry-run", "--resolve-image=never", "--detach")
    assert "service paper_web" in planned


async def test_env_file_option_replaces_the_default_file(shell: Shell, here: Path) -> None:
    (here / ".env").write_text("A=default\nB=default")
    (here / "prod.env").write_text("A=#fff")
    (here / "compose.yaml").write_text(
        "services: {a: {image: host, command: a, environment: [A=$A, B, COMPOSE_PROJECT_NAME]}}"
    )
    assert "A=#fff" in await shell.run("stack", "config", "--env-file=prod.env")
    assert "failed to read" in await shell.run("stack", "deploy", "--env-file=typo", code=1)
    await shell.run("stack", "deploy", "--detach", "--env-file=prod.env", "prod")
    (service,) = json.loads(await shell.run("service", "inspect", "prod_a"))
    container = service["Spec"]["TaskTemplate"]["ContainerSpec"]
    assert container["Env"] == ["A=#fff", "COMPOSE_PROJECT_NAME=prod"]


async def test_unset_variable_is_reported_without_a_password(shell: Shell, here: Path) -> None:
    text = "services: {a: {image: host, command: [a, $TYPO, $TYPO], env_file: e}}"
    (here / "compose.yaml").write_text(text)
    (here / "e").write_text("\nP=top$hunter2")
    output = await shell.run("stack", "deploy", "--detach", "--quiet")
    assert output.count("warning: compose.yaml: variable TYPO is not set") == 1
    assert "warning: e:2: P: a variable in the value is not set" in output
    (here / "e").write_text("P='top$hunter2")
    assert "hunter2" not in output + await shell.run("stack", "deploy", "--detach", code=1)

    (here / "compose.yaml").write_text(text.replace("$", "$$"))
    (here / "e").write_text("P='top$hunter2'")
    assert "warning" not in await shell.run("stack", "deploy", "--detach")


async def test_compose_file_variable_cannot_leave_through_a_link(shell: Shell, here: Path) -> None:
    (here.parent / "private.yaml").write_text(FIRST)
    (here / "link").symlink_to(here.parent)
    (here / ".env").write_text("COMPOSE_FILE=link/private.yaml")
    assert "if you mean ../private.yaml" in await shell.run("stack", "config", code=1)
    (here / ".env").write_text("COMPOSE_FILE=../private.yaml")
    assert "web:" in await shell.run("stack", "config")


async def test_only_names_that_are_too_long_are_shortened(shell: Shell, here: Path) -> None:
    fits = "a" * 56
    (here / "compose.yaml").write_text(f"""
x-base: &base {{image: host, command: a, networks: [{fits}-n], configs: [{fits}c, {fits}-c]}}
services:
  {fits}: {{<<: *base, deploy: {{labels: {{hivewire.allow: {fits}-One}}}}}}
  {fits}-One: *base
  {fits}-two: *base
  {fits}-job: {{<<: *base, profiles: [p], pre_start: [{{command: b}}]}}
networks: {{{fits}-n: }}
configs: {{{fits}c: {{content: c}}, {fits}-c: {{content: c}}}}
""")
    await shell.run("stack", "deploy", "--dry-run", "--profile=p")
    assert f"myshop_{fits}c\n" in await shell.run("stack", "deploy", "--detach")
    services = list(shell.backend.snapshot().services.values())
    specs = {it.spec.task.networks[0].aliases[0]: it.spec for it in services}
    assert specs[fits].name == f"myshop_{fits}"
    assert specs[f"{fits}-two"].name == f"myshop_{'a' * 47}-605659cc"
    policy = access_policy(specs[fits], service_names(services))
    assert policy == AccessPolicy((specs[f"{fits}-One"].name, specs[fits].name), ())


async def test_braces_are_text_in_a_variable_but_not_in_a_hostname_or_mount(
    shell: Shell, here: Path
) -> None:
    text = "services: {a: {image: host, command: a, %s}}"
    for keys in ("hostname: '{{.X}}'", "tmpfs: ['/{{.X}}']"):
        (here / "compose.yaml").write_text(text % keys)
        assert "{{.X}} is not supported" in await shell.run("stack", "deploy", "--detach", code=1)
    (here / "compose.yaml").write_text(text % "environment: ['A={{range .}}{{.X}}{{end}}']")
    await shell.run("stack", "deploy", "--detach")
    assert "A={{range .}}{{.X}}{{end}}" in await shell.run("service", "inspect", "myshop_a")


def test_missing_time_zone_file_is_not_taken_for_data() -> None:
    error = missing_source_error("/etc/timezone", ["n1"], 1)
    assert error.splitlines()[1:] == ["  Remove this mount, and set TZ instead"]


@pytest.mark.parametrize("empty", ["[]", "''"])
async def test_empty_entrypoint_clears_that_of_the_image(
    shell: Shell, here: Path, empty: str
) -> None:
    (here / "compose.yaml").write_text(f"services: {{a: {{image: a, entrypoint: {empty}}}}}")
    await shell.run("stack", "deploy", "--detach", "--resolve-image=never")
    (service,) = json.loads(await shell.run("service", "inspect", "myshop_a"))
    assert service["Spec"]["TaskTemplate"]["ContainerSpec"]["Command"] == [""]


@pytest.mark.parametrize("kind", ["secret", "config"])
async def test_empty_file_reaches_the_task_empty(shell: Shell, here: Path, kind: str) -> None:
    service = f"services: {{a: {{image: host, command: a, {kind}s: [key]}}}}"
    (here / "compose.yaml").write_text(f"{service}\n{kind}s: {{key: {{file: ./key}}}}")
    emptied = ("",) if kind == "config" else ()  # a secret's value is not given up like that
    for text in ("", "", "{{ a }}", *emptied):
        (here / "key").write_text(text)
        output = await shell.run("stack", "deploy", "--detach")
        assert ("secret myshop_key is empty" in output) is (kind == "secret" and not text)
        snapshot = shell.backend.snapshot()
        (deployed,) = snapshot.services.values()
        (file,) = (snapshot.files[it] for it in references(deployed.spec.task))
        assert (expand(file.data.decode(), {}) if file.is_template else file.data.decode()) == text
