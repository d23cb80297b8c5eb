"""Converts container options such as capabilities, ulimits, sysctls and groups (pure)."""

from __future__ import annotations

from cluster.api.docker_json.fields import INT64_MAX, Fields, Json
from cluster.model.container import ContainerOptions, Ulimit
from cluster.model.errors import InvalidArgumentError, UnimplementedError
from cluster.runtime.capabilities import ALL, NAMES

_LIMITS = frozenset(
    ("core", "cpu", "data", "fsize", "locks", "memlock", "msgqueue", "nice", "nofile", "nproc")
) | {"rss", "rtprio", "rttime", "sigpending", "stack"}
_OOM_SCORE_MAX = 1000
_SYSCTLS = frozenset(
    f"kernel.{name}" for name in ("msgmax", "msgmnb", "msgmni", "sem", "shmall", "shmmax", "shmmni")
) | {"kernel.shm_rmid_forced"}
_SYSCTL_PREFIXES = ("net.", "fs.mqueue.")
"""Prefixes of namespaced sysctls. Any sysctl outside these and `_SYSCTLS` affects the host."""
_CONTAINER_ONLY_KEYS = ("Groups", "Sysctls", "Ulimits", "ReadOnly", "OomScoreAdj")
"""ContainerSpec keys that are supported only for tasks with a container image."""


def read_options(container: Fields, *, is_container: bool) -> ContainerOptions:
    """Parse the capabilities, ulimits, sysctls and similar options of a ContainerSpec.

    Args:
        container: The ContainerSpec object.
        is_container: Whether the task has a container image, as opposed to running host programs.

    Raises:
        InvalidArgumentError: If a capability, ulimit or sysctl is invalid.
        UnimplementedError: If an option is not supported for this kind of task.
    """
    for key in _CONTAINER_ONLY_KEYS:
        if container.has(key) and container.raw()[key] and not is_container:
            raise UnimplementedError(
                f"{container.path(key)} is supported only for container images: omit it, or run "
                "the program from an image"
            )
    return ContainerOptions(
        groups=container.texts("Groups"),
        ulimits=tuple(map(_ulimit, container.items("Ulimits"))),
        capabilities_added=_capabilities(container, "CapabilityAdd"),
        capabilities_dropped=_capabilities(container, "CapabilityDrop"),
        sysctls=_sysctls(container),
        has_init=container.flag("Init"),
        is_read_only=container.flag("ReadOnly"),
        has_tty=container.flag("TTY"),
        is_stdin_open=container.flag("OpenStdin"),
        has_no_new_privileges=_privileges(container.fields("Privileges")),
        oom_score_adjustment=container.integer(
            "OomScoreAdj", minimum=-_OOM_SCORE_MAX, maximum=_OOM_SCORE_MAX
        ),
    )


def options_view(options: ContainerOptions) -> Json:
    """Return container options as ContainerSpec keys, omitting default values."""
    privileges = {"NoNewPrivileges": True} if options.has_no_new_privileges else {}
    view: Json = {
        "Groups": list(options.groups),
        "Ulimits": [
            {"Name": limit.name, "Soft": limit.soft, "Hard": limit.hard}
            for limit in options.ulimits
        ],
        "CapabilityAdd": list(options.capabilities_added),
        "CapabilityDrop": list(options.capabilities_dropped),
        "Sysctls": dict(options.sysctls),
        "Init": options.has_init,
        "ReadOnly": options.is_read_only,
        "TTY": options.has_tty,
        "OpenStdin": options.is_stdin_open,
        "Privileges": privileges,
        "OomScoreAdj": options.oom_score_adjustment,
    }
    return {key: value for key, value in view.items() if value}


def _capabilities(container: Fields, key: str) -> tuple[str, ...]:
    names: list[str] = []
    for text in container.texts(key):
        name = text.upper()
        name = name if name == ALL or name.startswith("CAP_") else f"CAP_{name}"
        if name not in (ALL, *NAMES):
            raise InvalidArgumentError(f'invalid {key}: unknown capability: "{text}"')
        names.append(name)
    return tuple(names)


def _ulimit(limit: Fields) -> Ulimit:
    name = limit.text("Name")
    if name not in _LIMITS:
        raise InvalidArgumentError(f"invalid ulimit type: {name}")
    soft, hard = (limit.integer(key, minimum=-1, maximum=INT64_MAX) for key in ("Soft", "Hard"))
    if hard != -1 and not -1 < soft <= hard:
        raise InvalidArgumentError(
            f"ulimit soft limit must be less than or equal to hard limit: {soft} > {hard}"
        )
    return Ulimit(name, soft, hard)


def _sysctls(container: Fields) -> tuple[tuple[str, str], ...]:
    requested = container.text_map("Sysctls")
    for name in requested:
        if name not in _SYSCTLS and not name.startswith(_SYSCTL_PREFIXES):
            raise InvalidArgumentError(f"sysctl {name!r} is not in a separate kernel namespace")
    return tuple(requested.items())


def _privileges(privileges: Fields) -> bool:
    """Reject unsupported security options, and return the value of `NoNewPrivileges`."""
    if privileges.has("CredentialSpec"):
        raise UnimplementedError(
            f"{privileges.path('CredentialSpec')} is not supported: it applies only to Windows"
        )
    for key in ("Seccomp", "AppArmor"):
        mode = privileges.fields(key).text("Mode")
        if mode not in ("", "default"):
            raise UnimplementedError(
                f"{privileges.fields(key).path('Mode')}: {mode} is not supported"
            )
    labels = privileges.fields("SELinuxContext")
    if any(labels.text(key) for key in ("User", "Role", "Type", "Level")):
        raise UnimplementedError(f"{privileges.path('SELinuxContext')}: labels are not supported")
    return privileges.flag("NoNewPrivileges")
