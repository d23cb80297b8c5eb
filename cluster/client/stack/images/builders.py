"""Runs the client's own image builder: docker, buildah or podman.

Invariants: the value of a build secret is never an argument, and `docker build` is never sent to a
hivewire daemon.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from secrets import token_hex

from cluster.client.compose.build import Build, is_remote
from cluster.client.compose.tree import Problem
from cluster.client.errors import CliError

BUILDERS = ("docker", "buildah", "podman")
"""The supported programs, in order of preference."""
ENGINE_TIMEOUT_S = 60.0
"""Time for a Docker Engine to report its version."""
_OUTPUT_LINES_MAX = 40
_TEMPORARY_NAME = "localhost/hivewire-build"
_ENGINE_NAMES = "{{.Server.Platform.Name}}{{range .Server.Components}} {{.Name}}{{end}}"
_DOCKER_FILES = ("Dockerfile", "dockerfile")
_CONTAINERFILE = "Containerfile"
_SECRET_VARIABLE = "HIVEWIRE_BUILD_SECRET_{}"  # noqa: S105
_DOCKER_ENDPOINT = ("DOCKER_HOST", "DOCKER_CONTEXT", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH")
_LOCAL_CONTEXTS = ("default", "desktop-linux", "rootless")
"""The contexts that Docker's installers create. The last two need not have the default socket."""
_BUILDX_SETTINGS = {
    "BUILDX_NO_DEFAULT_ATTESTATIONS": "1",  # their timestamp would give every build a new ID
    "BUILDX_GIT_INFO": "0",  # Git would run with the configuration of the project
}


@dataclass(frozen=True, slots=True)
class Builder:
    """One of `BUILDERS`, with the environment in which it runs."""

    program: str
    environment: Mapping[str, str] = field(repr=False)
    uses_buildx: bool = False

    def problems(self, build: Build, variables: Mapping[str, str]) -> Iterator[Problem]:
        """Yield the reasons why a build cannot start. `variables` are those of the project."""
        at = build.definition.at
        if not is_remote(build.context):
            if not Path(build.context).is_dir():
                yield at("context").problem(f"{build.context} is not a directory")
            elif build.dockerfile and not Path(build.dockerfile).is_file():
                yield at("dockerfile").problem(f"{build.dockerfile} does not exist")
            elif not (build.dockerfile or build.dockerfile_inline or self._has_default(build)):
                yield at("context").problem(f"{build.context} contains no Dockerfile")
        for secret in build.secrets:
            if secret.variable and secret.variable not in variables:
                yield at("secrets").problem(f"variable {secret.variable} is not set")
            elif secret.file and not os.access(secret.file, os.R_OK):
                yield at("secrets").problem(f"failed to read {secret.file}")
            elif "," in secret.file:  # it would end the builder's option
                yield at("secrets").problem(f"invalid path {secret.file!r}: expected no comma")
        if self.program != "docker":
            yield from self._docker_only_keys(build)

    def _has_default(self, build: Build) -> bool:
        names = _DOCKER_FILES if self.program == "docker" else _DOCKER_FILES[:1]
        return _has_file(build, *names, _CONTAINERFILE)

    def _docker_only_keys(self, build: Build) -> Iterator[Problem]:
        at = build.definition.at
        needs_docker = f"is not supported by {self.program}: use `--builder docker`"
        if build.dockerfile.endswith(".in"):  # `#include` reads any file of the client
            yield at("dockerfile").problem(
                f"{self.program} would run the C preprocessor on a file named *.in: rename it"
            )
        if build.no_cache_filter:
            yield at("no_cache_filter").problem(f"this key {needs_docker}")
        for key, caches in (("cache_from", build.cache_from), ("cache_to", build.cache_to)):
            if len(caches) > 1 or any("=" in cache for cache in caches):
                yield at(key).problem(f"any value other than one repository {needs_docker}")

    def arguments(self, build: Build, platform: str, directory: Path, tag: str) -> list[str]:
        """Return the command that builds an image and gives it `tag` besides its own names.

        An inline Dockerfile is expected at `directory/Dockerfile`.
        """
        is_docker = self.program == "docker"
        secrets = [
            f"id={secret.id},src={secret.file}"
            if secret.file
            else f"id={secret.id},env={_SECRET_VARIABLE.format(n)}"
            for n, secret in enumerate(build.secrets)
        ]
        dockerfile = directory / "Dockerfile" if build.dockerfile_inline else build.dockerfile
        is_containerfile = _has_file(build, _CONTAINERFILE) and not _has_file(build, *_DOCKER_FILES)
        if is_docker and is_containerfile and not dockerfile:
            dockerfile = Path(build.context, _CONTAINERFILE)
        options: dict[str, tuple[object, ...]] = {
            "platform": (platform,),
            "tag": (build.image, *build.tags, tag),
            "file": (dockerfile,),
            "target": (build.target,),
            "network": ("" if build.network == "default" else build.network,),
            "build-arg": tuple(map(self._build_argument, build.args)),
            "label": build.labels,
            "build-context": build.additional_contexts,
            "ssh": build.ssh,
            "secret": tuple(secrets),
            "add-host": build.extra_hosts,
            "ulimit": build.ulimits,
            "shm-size": (build.shm_size_bytes,),
            "cache-from": build.cache_from,
            "cache-to": build.cache_to,
            "no-cache-filter": build.no_cache_filter,
        }
        # The OCI format would drop HEALTHCHECK and SHELL.
        command = [self.program, "build", *([] if is_docker else ["--layers", "--format=docker"])]
        command += [f"--{name}={it}" for name, values in options.items() for it in values if it]
        if self.uses_buildx:  # the user's driver or settings may keep the image from the Engine
            command.append("--load")
        if build.no_cache:
            command.append("--no-cache")
        if build.pull:
            command.append("--pull" if is_docker else "--pull-always")
        return [*command, build.context]

    def _build_argument(self, item: str) -> str:
        """Omit a value that the builder finds in its environment, since arguments are public."""
        name, _, value = item.partition("=")
        return name if self.environment.get(name) == value else item

    def build(
        self,
        build: Build,
        platform: str,
        variables: Mapping[str, str],
        directory: Path,
        *,
        quiet: bool,
    ) -> Path:
        """Build an image, and return the path of a `docker save` archive that contains it.

        Args:
            build: The image to build, for which `problems` yields nothing.
            platform: Target platform, such as `linux/amd64`.
            variables: The project's variables, which supply the values of secrets.
            directory: Empty private directory for the archive.
            quiet: Show the builder's output only if it fails.

        Raises:
            CliError: If the builder fails.
        """
        if build.dockerfile_inline:
            (directory / "Dockerfile").write_text(build.dockerfile_inline)
        secrets = {
            _SECRET_VARIABLE.format(n): variables[secret.variable]
            for n, secret in enumerate(build.secrets)
            if secret.variable
        }
        # Another build may move the image's own tag. Its ID is no alternative: with the containerd
        # image store, buildx before 0.36 reports one that the Engine cannot find.
        tag = f"{_TEMPORARY_NAME}:{token_hex(8)}"
        self._run(build, self.arguments(build, platform, directory, tag), secrets, quiet=quiet)
        archive = directory / "image.tar"
        export = (
            ["push", "--quiet", tag, f"docker-archive:{archive}"]
            if self.program == "buildah"
            else ["save", f"--output={archive}", tag]
        )
        try:
            self._run(build, [self.program, *export], {}, quiet=True)
        finally:
            with suppress(CliError):
                self._run(build, [self.program, "rmi", tag], {}, quiet=True)
        return archive

    def _run(
        self, build: Build, command: list[str], secrets: Mapping[str, str], *, quiet: bool
    ) -> None:
        done = subprocess.run(
            command,
            env={**self.environment, **secrets},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE if quiet else sys.__stderr__,
            stderr=subprocess.STDOUT if quiet else None,
            check=False,
        )
        if done.returncode:
            lines = (done.stdout or b"").decode(errors="replace").splitlines()[-_OUTPUT_LINES_MAX:]
            reason = f"`{self.program} {command[1]}` exited with status {done.returncode}"
            raise CliError("\n".join([*lines, f"failed to build {build.image}: {reason}"]))


def _has_file(build: Build, *names: str) -> bool:
    return any(Path(build.context, name).is_file() for name in names)


def find_builder(name: str, cluster_host: str) -> Builder:
    """Return the builder `name`, or the first usable one if `name` is `auto`.

    `docker` is usable if an Engine answers. It comes last without buildx, whose absence leaves a
    builder with fewer features than the others, or if that Engine is Podman's imitation.

    Args:
        name: One of `BUILDERS`, or `auto`.
        cluster_host: URL of the hivewire daemon, which `docker` must not use.

    Raises:
        CliError: If there is no such builder.
    """
    candidates = BUILDERS if name == "auto" else (name,)
    installed = [program for program in candidates if shutil.which(program)]
    others = [program for program in installed if program != "docker"]
    has_buildx = "docker" in installed and bool(_ask_docker(os.environ, "buildx", "version"))
    if "docker" in installed and (not others or has_buildx):
        for environment in _docker_environments(cluster_host):
            engine = _ask_docker(environment, "version", f"--format={_ENGINE_NAMES}")
            if engine and b"hivewire" not in engine and not (others and b"Podman" in engine):
                is_disabled = environment.get("DOCKER_BUILDKIT", "").lower() in ("0", "f", "false")
                uses_buildx = has_buildx and not is_disabled and b"Podman" not in engine
                return Builder("docker", {**environment, **_BUILDX_SETTINGS}, uses_buildx)
    if others:
        return Builder(others[0], dict(os.environ))
    reason = "docker cannot reach a Docker Engine" if installed else "no builder is installed"
    raise CliError(
        f"failed to build images: {reason} (tried {', '.join(candidates)}). Install buildah, "
        "podman or the Docker Engine on this computer, or use --no-build"
    )


def _docker_environments(cluster_host: str) -> Iterator[dict[str, str]]:
    """Yield the user's environment, then ones that select the current and each local context."""
    plain = {key: value for key, value in os.environ.items() if key not in _DOCKER_ENDPOINT}
    if plain != dict(os.environ) and os.environ.get("DOCKER_HOST") != cluster_host:
        yield dict(os.environ)
    yield plain
    for context in _LOCAL_CONTEXTS:
        yield {**plain, "DOCKER_CONTEXT": context}


def _ask_docker(environment: Mapping[str, str], *arguments: str) -> bytes:
    """Return the output of a `docker` command, or nothing if it fails."""
    with suppress(subprocess.TimeoutExpired):
        done = subprocess.run(
            ["docker", *arguments],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=ENGINE_TIMEOUT_S,
            check=False,
        )
        return b"" if done.returncode else done.stdout
    return b""
