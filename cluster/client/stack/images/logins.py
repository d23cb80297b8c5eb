"""Finds the registry login that `docker` would send for an image.

The first of these that has a login for the image's registry is used:

1. DOCKER_AUTH_CONFIG.
2. Docker's config.json: its credential helper for the registry or, without one, its `auths`.
3. The files of `podman login` and `skopeo login`.

Invariants: a login is returned only for the registry under which it was saved, and names that
registry, so that the daemon can refuse it to any other. No message quotes a login.

Sources: `cli/config` of docker/cli, the protocol of docker/docker-credential-helpers, and
containers-auth.json(5).
"""

import base64
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from functools import cached_property
from pathlib import Path, PurePosixPath

import click

from cluster.client.connection.endpoint import docker_directory
from cluster.client.errors import CliError
from cluster.client.terminal.output import echo
from cluster.formats.engine_api.json_object import JsonObject, decode
from cluster.formats.images.reference import HUB, Reference, parse_reference, registry_domain
from cluster.formats.user_file import read_text_file
from cluster.model.container import is_container_image
from cluster.model.errors import InvalidArgumentError

LOGIN_HEADER = "X-Registry-Auth"
HELPER_TIMEOUT_S = 60.0
"""Time for a credential helper to respond. It may ask the user to unlock a keychain."""

_HUB_KEY = "https://index.docker.io/v1/"
_VARIABLE = "DOCKER_AUTH_CONFIG"
_HELPER_PREFIX = "docker-credential-"
_HELPER_NOT_FOUND = "credentials not found in native keychain"
_HELPER_TOKEN_USER = "<token>"  # noqa: S105  (marks the secret as an identity token)
_HELPER_MESSAGE_CHARS_MAX = 500


@dataclass(frozen=True, slots=True)
class _Login:
    username: str = ""
    password: str = field(default="", repr=False)
    identitytoken: str = field(default="", repr=False)
    registrytoken: str = field(default="", repr=False)

    def __bool__(self) -> bool:
        return bool(self.username or self.identitytoken or self.registrytoken)


def login_header(image: str, *, is_expected: bool = True) -> dict[str, str]:
    """Return the `X-Registry-Auth` header for an image's registry, or no header if not logged in.

    A command reads each file once, and asks a credential helper once for each registry.

    Args:
        image: The image's reference. A directory of the host has no registry.
        is_expected: If there is no login, print the places that were searched.

    Raises:
        CliError: If the registry's login is malformed, or its credential helper fails.
    """
    if not is_container_image(image):
        return {}
    try:
        reference = parse_reference(image)
    except InvalidArgumentError:
        return {}  # the daemon rejects the name
    meta = click.get_current_context().meta
    stores: _Stores = meta.setdefault(__name__, _Stores())
    searched: list[str] = []
    for place, login in stores.search(reference):
        if login:
            sent = {name: value for name, value in asdict(login).items() if value}
            sent["serveraddress"] = _docker_key(reference.domain)
            return {LOGIN_HEADER: base64.urlsafe_b64encode(json.dumps(sent).encode()).decode()}
        searched.append(place)
    if is_expected:
        stores.say(f"note: found no login for {reference.domain} in {', '.join(searched)}")
    return {}


class _Stores:
    """The places that can hold logins. Each is read on first use."""

    def __init__(self) -> None:
        self._files: dict[Path, JsonObject] = {}
        self._answers: dict[tuple[str, str], _Login] = {}
        self._said: set[str] = set()

    def search(self, reference: Reference) -> Iterator[tuple[str, _Login]]:
        """Yield each place and its login for an image, which may be empty, by precedence."""
        key = _docker_key(reference.domain)
        if self._variable:
            yield _VARIABLE, self._variable.get(key, _Login())
        yield self._in_docker_file(key)
        for path in _podman_files():
            yield self._in_podman_file(path, reference)

    def say(self, message: str) -> None:
        """Print a message to standard error, unless this command has printed it."""
        if message not in self._said:
            self._said.add(message)
            echo(message, err=True)

    @cached_property
    def _variable(self) -> dict[str, _Login]:
        try:
            return _parse_variable(os.environ.get(_VARIABLE, ""))
        except ValueError as error:  # Docker continues too
            self.say(f"warning: ignored {_VARIABLE}: {error}")
            return {}

    def _in_docker_file(self, key: str) -> tuple[str, _Login]:
        path = docker_directory() / "config.json"
        config = self._read(path)
        helpers, auths = config.fields("credhelpers"), config.fields("auths")
        # An empty name in `credHelpers` exempts the registry from `credsStore`.
        if helper := JsonObject(helpers.get(key, config.text("credsstore"))).text(""):
            return self._in_helper(helper, key, path)
        if not (auths or helpers or config.text("credsstore")) and (helper := _default_helper()):
            try:
                return self._in_helper(helper, key, path)
            except CliError as error:  # the user has not chosen it, and may have no keychain
                self.say(f"warning: {error.message}")
        # Docker also accepts a URL, or a key with a path, in the place of a host name.
        similar = [it for it in auths if _is_same_host(it, key)]
        return self._in_auths(path, [key, *similar])

    def _in_podman_file(self, path: Path, reference: Reference) -> tuple[str, _Login]:
        config, domain = self._read(path), reference.domain
        if helper := JsonObject(config.fields("credhelpers").get(domain)).text(""):
            return self._in_helper(helper, domain, path)
        # Here, a key with a path is valid only for that namespace, unless it is a URL.
        repository = PurePosixPath(reference.repository)
        namespaces = [str(it) for it in (repository, *repository.parents[:-1])]
        hosts = [it for it in config.fields("auths") if "://" in it or "/" not in it]
        similar = [it for it in hosts if _is_same_host(it, domain)]
        return self._in_auths(path, [*namespaces, *similar])

    def _in_auths(self, path: Path, keys: list[str]) -> tuple[str, _Login]:
        """Return the login under the first of `keys` that a file's `auths` has."""
        auths = self._read(path).fields("auths")
        key = next((it for it in keys if it in auths), None)
        if key is None:
            return str(path), _Login()
        entry = _folded(auths[key])
        try:
            return str(path), _parse_entry(entry)
        except ValueError as error:
            raise CliError(f"invalid login for {key} in {path}: {error}. Log in again") from None

    def _in_helper(self, helper: str, key: str, path: Path) -> tuple[str, _Login]:
        program = _HELPER_PREFIX + helper
        if (program, key) not in self._answers:
            try:
                self._answers[program, key] = _ask_helper(program, key)
            except _HelperError as error:
                failure = CliError(f"failed to get the login for {key} from {program}: {error}")
                failure.add_note(f"Repair that credential helper, or remove it from {path}")
                raise failure from None
        return program, self._answers[program, key]

    def _read(self, path: Path) -> JsonObject:
        if path not in self._files:
            self._files[path] = JsonObject({})
            try:
                self._files[path] = _parse_object(read_text_file(path))
            except FileNotFoundError, NotADirectoryError:
                pass
            except (OSError, ValueError) as error:  # Docker continues too
                self.say(f"warning: failed to read {path}: {error}")
        return self._files[path]


def _docker_key(domain: str) -> str:
    """Return the name under which Docker saves the login for a registry."""
    return _HUB_KEY if domain == HUB else domain


def _is_same_host(key: str, address: str) -> bool:
    """Return whether a key of `auths` names a registry. One without a host is not Docker Hub's."""
    host = key.split("://", 1)[-1].partition("/")[0]
    return bool(host) and registry_domain(host) == registry_domain(address)


def _podman_files() -> Iterator[Path]:
    if chosen := os.environ.get("REGISTRY_AUTH_FILE"):
        yield Path(chosen)
        return
    if runtime := os.environ.get("XDG_RUNTIME_DIR"):
        yield Path(runtime, "containers/auth.json")
    yield Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config", "containers/auth.json")


def _default_helper() -> str:
    """Return the installed helper that Docker uses if its file has no login or helper, or ""."""
    on_linux = "pass" if shutil.which("pass") else "secretservice"
    helper = "osxkeychain" if sys.platform == "darwin" else on_linux
    return helper if shutil.which(_HELPER_PREFIX + helper) else ""


def _folded(value: object) -> JsonObject:
    """Return an object with its field names in lowercase, because Go's JSON ignores their case."""
    return JsonObject({name.lower(): it for name, it in JsonObject(value).fields().items()})


def _parse_object(text: str) -> JsonObject:
    """Parse a JSON object, or raise `ValueError`. As in Docker, a blank text is an empty one."""
    value = decode(text).raw() if text.strip() else {}
    if not isinstance(value, dict):
        raise ValueError("expected a JSON object")  # noqa: TRY004  (the text is invalid)
    return _folded(value)


def _parse_entry(entry: JsonObject) -> _Login:
    """Return the login of an entry of `auths`, or raise `ValueError`."""
    username, password = entry.text("username"), entry.text("password")
    if encoded := entry.text("auth"):
        unwrapped = encoded.replace("\r", "").replace("\n", "")  # `base64` wraps long lines
        try:
            pair = base64.b64decode(unwrapped, validate=True).decode()
        except ValueError:  # its message may quote a part of the password
            pair = ""
        username, colon, password = pair.partition(":")
        if not (username and colon):
            raise ValueError("expected `auth` to be USER:PASSWORD in base64")
        password = password.strip("\0")
    return _Login(username, password, entry.text("identitytoken"), entry.text("registrytoken"))


def _parse_variable(text: str) -> dict[str, _Login]:
    """Return the logins of DOCKER_AUTH_CONFIG by registry, or raise `ValueError`."""
    config = _parse_object(text)
    entries = {key: _folded(it) for key, it in config.fields("auths").items()}
    is_plain = all(set(it.fields()) == {"auth"} and it.text("auth") for it in entries.values())
    if not is_plain or set(config.fields()) - {"auths"}:
        raise ValueError('expected only {"auths": {"REGISTRY": {"auth": "BASE64"}}}')
    return {key: _parse_entry(it) for key, it in entries.items()}


class _HelperError(Exception):
    """A credential helper gave no valid response."""


def _ask_helper(program: str, key: str) -> _Login:
    """Return a credential helper's login for a registry, or raise `_HelperError`.

    As with Docker, the helper shares the terminal and standard error, where it may prompt.
    """
    try:
        done = subprocess.run(
            [program, "get"],
            input=key.encode(),
            stdout=subprocess.PIPE,
            timeout=HELPER_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise _HelperError(f"no response within {HELPER_TIMEOUT_S:g} seconds") from None
    except (OSError, ValueError) as error:
        is_missing = isinstance(error, FileNotFoundError) and not shutil.which(program)
        raise _HelperError("not found in PATH" if is_missing else error) from None
    output = done.stdout.decode(errors="replace").strip()
    if done.returncode:
        if output == _HELPER_NOT_FOUND:
            return _Login()
        code = done.returncode
        status = f"exit status {code}" if code > 0 else f"killed by signal {-code}"
        # The protocol puts errors on standard output, where a helper may also have begun a login.
        message = output.partition("{")[0].strip()[:_HELPER_MESSAGE_CHARS_MAX]
        raise _HelperError(f"{status}: {message}" if message else status)
    try:
        response = _parse_object(output or "null")
    except ValueError:
        raise _HelperError("invalid response: expected a JSON object") from None
    if response.text("username") == _HELPER_TOKEN_USER:
        return _Login(identitytoken=response.text("secret"))
    return _Login(response.text("username"), response.text("secret"))
