"""`stack deploy` runs nothing from a project, and follows no symbolic link out of it."""

import asyncio
import json
import subprocess
from pathlib import Path

import pytest

from tests.support.prerequisites import program, requires
from tests.unit.client.conftest import Shell

pytestmark = pytest.mark.promise("project-files")
APP = {"image": "host", "command": "true"}
BUILT = {"image": "app"}
KEY = {"key": {"file": "link"}}
DEPLOY = ("stack", "deploy", "--detach", "s")


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Enter `clone/app`. The operator's files are in `private`, next to `clone`."""
    (tmp_path / "private").mkdir()
    (tmp_path / "private/key").write_text("KEY=canary")
    (tmp_path / "private/stack").write_text(json.dumps({"services": {"base": APP}}))
    (tmp_path / "clone/app").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "clone/app")
    return tmp_path / "clone/app"


def write(service: dict[str, object], **sections: object) -> None:
    Path("compose.yaml").write_text(json.dumps({"services": {"app": APP | service}, **sections}))


@pytest.mark.parametrize(
    ("link", "service", "sections"),
    [
        ("link>.", {"volumes": ["./link:/c:ro"]}, {}),
        ("link>.", {"volumes": ["./link:/c"]}, {}),
        ("link>.", {"volumes": ["./link/key:/c:ro"]}, {}),
        ("../link>.", {"volumes": ["../link:/c:ro"]}, {}),
        ("link>key", {"env_file": "link"}, {}),
        ("link>key", {"env_file": [{"path": "link", "required": False}]}, {}),
        (".env>key", {}, {}),
        ("link>key", {"secrets": ["key"]}, {"secrets": KEY}),
        ("link>key", {"configs": ["key"]}, {"configs": KEY}),
        ("link>stack", {"extends": {"file": "link", "service": "base"}}, {}),
        ("link>stack", {}, {"include": ["link"]}),
        ("compose.override.yaml>stack", {}, {}),
        ("link>.", {**BUILT, "build": "link"}, {}),
        ("Dockerfile>key", {**BUILT, "build": "."}, {}),
        ("link>.", {**BUILT, "build": {"dockerfile": "link/../private/key"}}, {}),
        ("link>.", {**BUILT, "build": {"additional_contexts": {"a": "link"}}}, {}),
        ("link>key", {**BUILT, "build": {"ssh": ["a=key,link"]}}, {}),
        ("link>.", {**BUILT, "build": {"cache_to": ["type=local,dest=link"]}}, {}),
        ("github.com>.", {**BUILT, "build": "github.com/"}, {}),
        ("git@a>.", {**BUILT, "build": {"cache_to": ["type=local,dest=git@a"]}}, {}),
        ("git@a>key", {**BUILT, "build": {"ssh": ["a=git@a"]}}, {}),
        ("link>key", {**BUILT, "build": {"secrets": ["key"]}}, {"secrets": KEY}),
    ],
)
async def test_link_out_of_the_project_is_rejected(
    shell: Shell, project: Path, link: str, service: dict[str, object], sections: dict[str, object]
) -> None:
    name, target = link.split(">")
    (project / name).symlink_to(project.parents[1] / "private" / target)
    write(service, **sections)
    output = await shell.run(*DEPLOY, code=1)
    assert "leaves the project through a symbolic link" in output
    assert "canary" not in output
    assert not shell.backend.snapshot().services
    assert not shell.backend.snapshot().files


@pytest.mark.parametrize("service", [{"env_file": "conf/link"}, {"volumes": ["./conf:/c:ro"]}])
async def test_link_that_is_too_deep_to_resolve_is_rejected(
    shell: Shell, project: Path, service: dict[str, object]
) -> None:
    """Beyond PATH_MAX, `realpath` takes a link for a plain name, as in CVE-2025-4517."""
    half = "/".join(["d" * 250] * 9)
    hidden = project / "conf/.keep"  # not shipped
    (hidden / half).mkdir(parents=True)
    (hidden / "short").symlink_to(half)
    (hidden / "short" / half).mkdir(parents=True)
    (hidden / "short" / half / "out").symlink_to(project.parents[1] / "private/key")
    (project / "conf/link").symlink_to(f".keep/short/{half}/out")
    write(service)
    assert "too long" in await shell.run(*DEPLOY, code=1)


async def test_path_that_the_error_suggests_is_accepted(shell: Shell, project: Path) -> None:
    (project / "link").symlink_to("../../private")
    write({"volumes": ["./link:/c:ro"]})
    assert "if you mean ../../private," in await shell.run(*DEPLOY, code=1)
    write({"volumes": ["../../private:/c:ro"], "env_file": "../../private/key"})
    await shell.run(*DEPLOY)


async def test_links_to_and_within_the_project_are_followed(
    shell: Shell, project: Path, tmp_path: Path
) -> None:
    (tmp_path / "current").symlink_to(project)
    (project / "prod.env").write_text("A=1")
    (project / "link").symlink_to("prod.env")
    write({"env_file": "link", "volumes": ["./link:/c:ro"]})
    await shell.run(*DEPLOY, "-c", f"{tmp_path}/current/compose.yaml")


@requires(program("git"))
async def test_git_configuration_of_the_project_runs_nothing(shell: Shell, project: Path) -> None:
    write({})
    script = """
        git init -q; git add .; git -c user.name=a -c user.email=a@b commit -qm a
        git config core.worktree .; git config -f .git/config core.fsmonitor 'touch ran; false'
        mv .git/* .; rmdir .git
    """
    await asyncio.to_thread(subprocess.check_call, ["sh", "-ec", script])
    await shell.run(*DEPLOY)
    assert not (project / "ran").exists()
