"""Names in a project's directory, for every command that takes one, and their completion."""

import asyncio
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import click
import pytest
from click.testing import CliRunner

from cluster.cli.root import main
from cluster.client import completion
from cluster.client.connection.api import Client, Query
from cluster.client.errors import ApiError, CliError
from cluster.client.names import NameRule
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.label_names import STACK_LABEL
from tests.unit.client.conftest import Shell

PROJECT = "services: {web: {image: host, command: run}, db.main: {image: host, command: run}}"
INFERRED = {
    "cp web.2:/etc .": "shop_web.2:/etc",
    "exec web.2 true": "shop_web.2",
    "job logs web": "shop_web",
    "job run web": "shop_web",
    "job stop web": "shop_web",
    "logs web": "shop_web",
    "network diagnose web db": "shop_web",
    "network flows web": "shop_web",
    "port-forward web 80": "shop_web",
    "service inspect web": "shop_web",
    "service logs web.1": "shop_web.1",
    "service ps web": "shop_web",
    "service rebalance web": "shop_web",
    "service run web true": "shop_web",
    "stack export": "shop",
    "stack history": "shop",
    "stack logs": "shop",
    "stack ps": "shop",
    "stack services": "shop",
}
"""The name that each command receives."""
DESTRUCTIVE = (
    "cp . web:/etc",
    "service rm web",
    "service rollback web",
    "service scale web=0",
    "service update web",
    "stack rm",
    "stack rollback",
)
OTHER = {
    "stack deploy NAME": "its options select the files, from which the others infer",
    "stack restore NAME": "required, because the command overwrites data",
    "stats STACK": "a filter, without which the whole cluster is shown",
    "task inspect NAMES": "only IDs",
}
"""Arguments that mention a stack, service or task without a `NameRule`."""


def arguments(command: click.Command, path: str = "") -> Iterator[tuple[str, click.Argument]]:
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child
            yield from arguments(child, f"{path} {name}".strip())
    yield from ((path, it) for it in command.params if isinstance(it, click.Argument))


def received(shell: Shell, line: str) -> set[object]:
    """Return the values with which a command would run."""
    with main.make_context("hivewire", ["-H", f"unix://{shell.socket}", "version"]) as context:
        words = line.split()
        while isinstance(context.command, click.Group):
            command = context.command.get_command(context, words[0])
            assert command
            rest = ["ls"] if isinstance(command, click.Group) else words[1:]
            context = command.make_context(words.pop(0), rest, context)  # noqa: PLW2901
    values = context.params.values()
    return {each for it in values for each in (it if isinstance(it, tuple) else (it,))}


def completions(host: Path | str, line: str, timeout_s: float = completion.TIMEOUT_S) -> list[str]:
    """Ask as bash does. Completion forks, so it cannot run in this process."""
    url = f"unix://{host}" if isinstance(host, Path) else host
    words = ["hivewire", "-H", url, *line.split(" ")]
    variables = {"COMP_WORDS": " ".join(words), "COMP_CWORD": str(len(words) - 1)}
    program = (
        "import sys; from cluster.cli import main; from cluster.client import completion;"
        "sys.argv = ['hivewire'];"
        f"completion.TIMEOUT_S = {timeout_s}; main.main()"
    )
    done = subprocess.run(
        [sys.executable, "-P", "-c", program],
        env={**os.environ, **variables, "_HIVEWIRE_COMPLETE": "bash_complete"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert not done.stderr
    return [it.removeprefix("plain,") for it in done.stdout.split()]


@pytest.fixture
async def shop(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shell:
    """Return a shell in the directory of the deployed stack `shop`."""
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/compose.yaml").write_text(PROJECT)
    monkeypatch.chdir(tmp_path / "shop")
    await shell.run("stack", "deploy", "--detach")
    return shell


def test_every_name_argument_chooses_whether_it_is_inferred() -> None:
    chosen: set[tuple[str, bool]] = set()
    others: set[str] = set()
    for path, argument in arguments(main):
        description = f"{argument.name} {argument.metavar} {argument.help}"
        if isinstance(argument.callback, NameRule):
            chosen.add((path, argument.callback.is_inferred))
        elif re.search(r"(?i)\b(stack|service|task|job)s?\b(?!'s| port| history)", description):
            others.add(f"{path} {str(argument.name).upper()}")
    assert others == OTHER.keys()
    paths = {path for path, _ in chosen}
    lines = [(line, line in INFERRED) for line in (*INFERRED, *DESTRUCTIVE)]
    tested = {(p, flag) for p in paths for line, flag in lines if f"{line} ".startswith(f"{p} ")}
    assert chosen == tested


async def test_commands_infer_the_stack_and_its_services(shop: Shell) -> None:
    for line, name in INFERRED.items():
        assert name in await asyncio.to_thread(received, shop, line), line
    assert "shop_db-main" in await shop.run("service", "inspect", "db.main")
    assert "shop_web" in await shop.run("stack", "services")


async def test_commands_print_only_the_names_that_they_infer(
    shop: Shell, capsys: pytest.CaptureFixture[str]
) -> None:
    for line in INFERRED:
        await asyncio.to_thread(received, shop, line)
        target = "stack shop" if line.startswith("stack") else "service shop_web"
        assert capsys.readouterr() == ("", f"Using {target}\n"), line
    for line in ("exec shop_web true", "stack ps shop"):
        await asyncio.to_thread(received, shop, line)
        assert capsys.readouterr() == ("", ""), line


async def test_service_filter_infers_the_stack(shop: Shell) -> None:
    with patch("cluster.client.commands.tasks.task.show_tasks") as show:
        await shop.run("task", "ls", "--filter", "service=web")
    assert show.call_args.args[1] == {"service": ["shop_web"]}


async def test_destructive_commands_infer_nothing(shop: Shell) -> None:
    before = shop.backend.snapshot()
    for line in DESTRUCTIVE:
        is_short = "web" in line
        output = await shop.run(*line.split(), code=1 if is_short else 2)
        assert ("needs the full name: shop_web" if is_short else "Missing argument") in output
    shop.assert_unchanged(before)


async def test_ambiguous_name_fails_and_lists_both_services(shop: Shell) -> None:
    other = (await shop.run("service", "create", "-d", "--name=web", "host", "run")).split()[0]
    for line in (it for it in INFERRED if "web" in it):
        with pytest.raises(CliError, match=f"(?s)ambiguous.*shop_web.*{other}"):
            await asyncio.to_thread(received, shop, line)
    for name in ("shop_web", other):
        await shop.run("service", "ps", name)
    await shop.run("service", "rm", "web")
    assert "shop_web" in await shop.run("service", "inspect", "web")


@pytest.mark.parametrize(
    "files",
    [
        {"compose.yaml": f"name: named\n{PROJECT}"},
        {"compose.override.yaml": "name: named"},
        {".env": "COMPOSE_PROJECT_NAME=named"},
        {".env": "COMPOSE_FILE=prod.yaml\nN=named", "prod.yaml": f"name: ${{N}}\n{PROJECT}"},
    ],
)
async def test_inferred_stack_is_the_deployed_one(
    shop: Shell, files: dict[str, str], tmp_path: Path
) -> None:
    for name, text in files.items():
        (tmp_path / "shop" / name).write_text(text)
    await shop.run("stack", "deploy", "--detach")
    listed = await shop.run("stack", "services", "--format={{.Name}}")
    assert listed == "Using stack named\nnamed_db-main\nnamed_web\n"


async def test_names_work_without_the_variables_or_a_valid_file(
    shop: Shell, tmp_path: Path
) -> None:
    file = tmp_path / "shop/compose.yaml"
    file.write_text("services: {web: {image: '${IMAGE:?}'}}")
    await shop.run("service", "ps", "web")
    file.write_text("services: {")
    assert "short service names are unavailable" in await shop.run("service", "ps", "shop_web")
    await shop.run("stack", "ps", code=1)
    file.unlink()
    assert "missing stack name" in await shop.run("stack", "ps", code=2)
    assert "web not found" in await shop.run("service", "ps", "web", code=1)


async def test_local_containers_provide_the_names_without_a_leader(
    shop: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    def get(_client: Client, path: str, _query: Query | None = None) -> JsonObject:
        if path == "/services":
            raise ApiError(503, "no leader")
        labels = {"com.docker.swarm.service.name": "shop_web", STACK_LABEL: "shop"}
        return JsonObject([{"Labels": labels}, {"Id": "standalone"}])

    monkeypatch.setattr(Client, "get", get)
    assert "shop_web" in received(shop, "exec web true")


async def test_completion_offers_the_names_that_work(shop: Shell, tmp_path: Path) -> None:
    (tmp_path / "shop/click.py").write_text("raise SystemExit('the project has run')")
    expected = {
        "logs ": ["db-main", "shop_db-main", "shop_web", "web"],
        "service rm ": ["shop_db-main", "shop_web"],
        "stack ps s": ["shop"],
        "node inspect ": ["n1"],
        "sta": ["stack", "stats"],
    }
    for line, names in expected.items():
        assert await asyncio.to_thread(completions, shop.socket, line, 120.0) == names


def test_completion_is_silent_if_the_daemon_is_absent_or_hangs(tmp_path: Path) -> None:
    assert completions(tmp_path / "d.sock", "stack ps ") == []
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(tmp_path / "d.sock"))
        silent.listen()
        assert completions(tmp_path / "d.sock", "stack ps ") == []


def test_completion_gives_ssh_no_way_to_prompt_and_closes_the_tunnel(tmp_path, monkeypatch):
    record = f'echo "$SSH_ASKPASS_REQUIRE $(cut -d" " -f6 /proc/$$/stat) $*" >{tmp_path}/login'
    (tmp_path / "ssh").write_text(f"#!/bin/sh\n{record}\n")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert completions("ssh://node", "stack ps ", 120.0) == []
    askpass, session, *arguments = (tmp_path / "login").read_text().split()
    assert askpass == "never"
    assert int(session) != os.getsid(0)
    assert not Path(arguments[arguments.index("-S") + 1]).parent.exists()


@pytest.mark.parametrize(
    ("word", "command"), [("ps", "ps"), ("up", "deploy"), ("deploy", "deploy")]
)
def test_commands_of_other_tools_get_a_suggestion(word: str, command: str) -> None:
    result = CliRunner().invoke(main, [word])
    assert result.exit_code == 2
    assert f"'hivewire stack {command}'" in result.output


@pytest.mark.parametrize("line", ["restart web", "service restart web", "stack restart"])
def test_restart_suggests_a_forced_update(line: str) -> None:
    result = CliRunner().invoke(main, line.split())
    assert result.exit_code == 2
    assert "'hivewire service update --force'" in result.output


def test_help_starts_with_the_common_commands_and_fits_80_columns() -> None:
    output = CliRunner().invoke(main, ["--help"]).output
    listed = re.findall(r"(?m)^  ([a-z][\w-]*)  ", output)
    assert listed[:4] == ["machine", "stack", "logs", "doctor"]
    assert sorted(listed) == main.list_commands(click.Context(main))
    assert max(map(len, output.splitlines())) <= 80
