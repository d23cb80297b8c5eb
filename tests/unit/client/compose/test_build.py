"""Translation of `build` sections into the commands of the builders."""

import os
from pathlib import Path

import pytest

from cluster.client.compose.build import Build
from cluster.client.compose.tree import ComposeError
from cluster.client.errors import CliError
from cluster.client.stack.images.build import choose_platform
from cluster.client.stack.images.builders import Builder, find_builder
from tests.unit.client.compose.projects import VARIABLES, stack_of


def build_of(section: str, rest: str = "") -> Build:
    (build,) = stack_of(f"services: {{web: {{build: {section}}}}}\n{rest}").builds
    return build


def options(program: str, build: Build) -> list[str]:
    return Builder(program, {}).arguments(build, "linux/arm64", Path("/t"), "t:1")[2:]


def test_every_key_becomes_an_option() -> None:
    build = build_of("""{
        context: app, dockerfile: ../Dockerfile, target: final, network: host, pull: true,
        args: [A=1, SET, UNSET], labels: {a: b}, ssh: [default, key=~/id], no_cache: true,
        additional_contexts: {a: ./a, b: "docker-image://b"}, extra_hosts: [db=192.0.2.1],
        ulimits: {nofile: 9}, shm_size: 1k, cache_from: [c], cache_to: [d], no_cache_filter: e,
        tags: ["web:2"], provenance: false}""")
    assert " ".join(options("docker", build)) == (
        "--platform=linux/arm64 --tag=shop_web:latest --tag=web:2 --tag=t:1 "
        "--file=/s/app/../Dockerfile --target=final --network=host --build-arg=A=1 "
        "--build-arg=SET=1 --label=a=b --build-context=a=/s/a --build-context=b=docker-image://b "
        "--ssh=default --ssh=key=/home/ann/id --add-host=db:192.0.2.1 --ulimit=nofile=9:9 "
        "--shm-size=1024 --cache-from=c --cache-to=d --no-cache-filter=e --no-cache --pull /s/app"
    )
    assert {"--layers", "--format=docker", "--pull-always"} < set(options("podman", build))
    problems = Builder("buildah", {}).problems(build, VARIABLES)
    assert [it.path.rpartition(".")[2] for it in problems] == ["context", "no_cache_filter"]


def test_dockerfile_that_would_be_preprocessed_on_the_client_is_rejected() -> None:
    problems = Builder("buildah", {}).problems(build_of("{dockerfile: a.in}"), VARIABLES)
    assert "C preprocessor" in " ".join(map(str, problems))


def test_context_cannot_be_an_option() -> None:
    assert options("buildah", build_of("--help"))[-1] == "/s/--help"


@pytest.mark.promise("project-files")
def test_build_secret_reaches_neither_arguments_nor_cluster() -> None:
    stack = stack_of(
        "services: {web: {build: {secrets: [token, both]}, secrets: [both]}}\n"
        "secrets: {token: {environment: TOKEN}, both: {environment: SET}}"
    )
    assert [secret["Name"] for secret in stack.secrets] == ["Shop_both"]
    command = " ".join(options("buildah", stack.builds[0]))
    assert "--secret=id=token,env=" in command
    assert "hunter2" not in command


def test_build_argument_from_the_environment_stays_out_of_the_process_list() -> None:
    build = build_of("{args: [TOKEN, SET=2]}")
    command = Builder("buildah", VARIABLES).arguments(build, "linux/arm64", Path("/t"), "t:1")
    assert {"--build-arg=TOKEN", "--build-arg=SET=2"} < set(command)


def test_override_file_merges_short_and_list_forms() -> None:
    files = ("app", "{args: [A=1, B=1]}", "{args: {B: 2}}")
    (build,) = stack_of(*(f"services: {{web: {{build: {it}}}}}" for it in files)).builds
    assert (build.context, build.args) == ("/s/app", ("A=1", "B=2"))


def test_services_share_an_image_only_if_they_build_it_alike() -> None:
    text = "services: {a: {image: app, build: .}, b: {image: app, build: %s}}"
    assert len(stack_of(text % "{context: .}").builds) == 1
    with pytest.raises(ComposeError, match="builds app:latest differently"):
        stack_of(text % "other")


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ("{dockerfile: a, dockerfile_inline: b}", "not both"),
        ("{additional_contexts: {a: 'service:db'}}", "another service"),
        ("{secrets: [absent]}", "undefined secret"),
        ("{secrets: [outer]}", "exactly one of: file, environment"),
        ("{secrets: [{source: outer, target: 'a,src=/etc/shadow'}]}", "invalid secret ID"),
        ("., image: host", "expected NAME:TAG"),
    ],
)
def test_invalid_build_is_rejected(section: str, message: str) -> None:
    with pytest.raises(ComposeError, match=message):
        build_of(section, "secrets: {outer: {external: true}}")


def test_platform_is_the_one_that_the_nodes_have() -> None:
    both = build_of("{platforms: [linux/amd64, linux/arm64/v8]}")
    assert choose_platform(build_of("."), {"linux/arm64"}, "linux/arm64") == "linux/arm64"
    assert choose_platform(both, {"linux/arm64"}, "linux/arm64") == "linux/arm64/v8"
    for available in ({"linux/amd64", "linux/arm64"}, {"linux/arm64"}):
        with pytest.raises(ComposeError, match="expected the manager's platform"):
            choose_platform(both, available, "linux/amd64")


@pytest.mark.parametrize("hivewire_at", ["ssh://node/", "/hive", "/"])
def test_docker_never_builds_on_hivewire(
    hivewire_at: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The three cases are DOCKER_HOST, DOCKER_CONTEXT, and the context of `docker context use`."""
    docker = tmp_path / "docker"
    endpoint = "$DOCKER_HOST/$DOCKER_CONTEXT"
    docker.write_text(
        f'#!/bin/sh\n[ "{endpoint}" = {hivewire_at} ] && echo hivewire || echo moby\n'
    )
    docker.chmod(0o755)
    host, _, context = hivewire_at.rpartition("/")
    variables = {"PATH": str(tmp_path), "DOCKER_HOST": host, "DOCKER_CONTEXT": context}
    monkeypatch.setattr(os, "environ", {key: it for key, it in variables.items() if it})
    chosen = find_builder("auto", "unix:///other").environment
    assert f"{chosen.get('DOCKER_HOST', '')}/{chosen.get('DOCKER_CONTEXT', '')}" != hivewire_at

    docker.write_text("#!/bin/sh\necho hivewire\n")
    with pytest.raises(CliError, match="cannot reach a Docker Engine"):
        find_builder("auto", "unix:///other")


@pytest.mark.parametrize("context", ["desktop-linux", "rootless"])
def test_engine_without_the_default_socket_is_found(context, tmp_path, monkeypatch) -> None:
    """The user has switched to a cluster with `docker context use`."""
    (tmp_path / "docker").touch(0o755)
    (tmp_path / "docker").write_text(
        f'#!/bin/sh\ncase "$DOCKER_CONTEXT" in "") echo hivewire;; {context}) echo moby;; '
        "*) exit 1;; esac\n"
    )
    monkeypatch.setattr(os, "environ", {"PATH": str(tmp_path)})
    assert find_builder("auto", "unix:///other").environment["DOCKER_CONTEXT"] == context


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("echo Docker Engine", "docker"),
        ('[ "$1" = buildx ] && echo v0.30', "buildah"),  # no Engine answers
        ('[ "$1" = version ] && echo Docker Engine', "buildah"),  # only the legacy builder
        ("echo Podman Engine", "buildah"),
        ("echo hivewire", "buildah"),
    ],
)
def test_docker_engine_that_answers_is_preferred(
    script: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "buildah").touch(0o755)
    (tmp_path / "docker").touch(0o755)
    (tmp_path / "docker").write_text(f"#!/bin/sh\n{script}\n")
    monkeypatch.setattr(os, "environ", {"PATH": str(tmp_path)})
    assert find_builder("auto", "unix:///other").program == expected


def test_docker_builds_a_project_that_has_only_a_containerfile(tmp_path: Path) -> None:
    (tmp_path / "Containerfile").touch()
    build = build_of(str(tmp_path))
    assert list(Builder("docker", {}).problems(build, {})) == []
    assert f"--file={tmp_path}/Containerfile" in options("docker", build)
    (tmp_path / "Dockerfile").touch()
    assert "--file" not in " ".join(options("docker", build))


@pytest.mark.parametrize(
    ("script", "variables", "loads"),
    [
        ("echo Docker", {}, True),  # after `docker buildx install`, any builder may be in use
        ("echo Docker", {"BUILDX_BUILDER": "remote"}, True),
        ("echo Docker", {"DOCKER_BUILDKIT": "0"}, False),
        ('[ "$1" = version ] && echo Docker', {}, False),
        ("echo Podman", {}, False),
    ],
)
def test_only_buildx_is_told_to_load_the_image(script, variables, loads, tmp_path, monkeypatch):
    (tmp_path / "docker").touch(0o755)
    (tmp_path / "docker").write_text(f"#!/bin/sh\n{script}\n")
    monkeypatch.setattr(os, "environ", {"PATH": str(tmp_path), **variables})
    builder = find_builder("docker", "unix:///other")
    assert ("--load" in builder.arguments(build_of("."), "linux/arm64", Path("/t"), "t:1")) == loads
