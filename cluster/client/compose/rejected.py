"""Rejects the keys of a Compose file that cannot take effect, and that matter (pure).

Invariant: a key is translated (`ignored.TRANSLATED`), known to be harmless (`ignored.ADVICE`), or
rejected. A key is harmless if it only asks for more privileges, or neither confines a task nor
changes its data or what runs. A new key of the specification is therefore rejected at first.
"""

from collections.abc import Iterator, Mapping

from cluster.client.compose.fields import size_bytes, texts
from cluster.client.compose.ignored import ADVICE, untranslated_keys
from cluster.client.compose.mounts import is_external, read_tmpfs, unapplied_options
from cluster.client.compose.project import SECTIONS, Project
from cluster.client.compose.service import memory_limit, security_option
from cluster.client.compose.tree import Problem, Problems, YamlNode

REMEDIES: Mapping[str, str] = {
    "services.*.blkio_config": "block I/O cannot be limited. Remove this key",
    "services.*.cgroup_parent": "set the limits of each task in `deploy.resources.limits`",
    "services.*.cpuset": "limit the CPU time with `cpus`",
    "services.*.domainname": "write the fully qualified name in `hostname`",
    "services.*.models": "run the model server as a service",
    "services.*.post_start": "use `pre_start`, or run the command in the service's entrypoint",
    "services.*.pre_stop": "let the service's entrypoint handle the `stop_signal`",
    "services.*.provider": "create the resource outside of the stack",
    "services.*.storage_opt": "use `read_only: true`, and a `tmpfs` with a size",
    "services.*.umask": "call `umask` in the service's entrypoint",
    "services.*.volumes.image": "use a volume, or copy the files into the service's image",
}
"""The alternative to each rejected key, by its dotted path."""
HARMLESS_VALUES: Mapping[str, tuple[str, ...]] = {
    "services.*.ipc": ("host", "private", "shareable", "service", "container"),
    "services.*.runtime": ("runc", "crun", "io.containerd.runc.v2", "nvidia"),
    "services.*.userns_mode": ("host",),
}
"""For the keys in `ADVICE` that can also confine a task: the values that do not, up to a colon."""
_PERMISSIVE_SECURITY_OPTIONS = frozenset({
    "no-new-privileges", "no-new-privileges:true", "no-new-privileges:false", "apparmor:unconfined",
    "label:disable", "label:type:spc_t", "seccomp:builtin", "seccomp:unconfined",
    "systempaths:unconfined", "writable-cgroups:true", "writable-cgroups:false",
})  # fmt: skip
"""The values of `security_opt` that are applied, name the default, or ask for more privileges."""
_HARMLESS_VOLUME_OPTIONS = ("z", "Z", "cached", "delegated", "consistent", "exec", "suid", "dev")
"""Options for SELinux relabeling, for file caching in Docker Desktop, and for more privileges."""
_HARMLESS_TMPFS_OPTIONS = (
    "suid", "dev", "defaults", "sync", "async", "atime", "noatime", "diratime", "nodiratime",
    "relatime", "norelatime", "strictatime", "private", "rprivate", "z", "Z",
)  # fmt: skip
_SWAP_FACTOR = 2
"""A task's memory and swap together are limited to this multiple of its memory limit."""


def check_keys(project: Project, problems: Problems) -> None:
    """Add a problem for each key or value whose absence would be a loss, a leak or a surprise."""
    for section in SECTIONS:
        nodes: Mapping[str, YamlNode] = getattr(project, section)
        for node in nodes.values():
            with problems.collect():
                if section == "services":
                    problems.add(*_values(node))
                if section == "services" or not is_external(node):
                    problems.add(*_keys(node, f"{section}.*"))


def _keys(definition: YamlNode, section: str) -> Iterator[Problem]:
    for path, _, node in untranslated_keys(definition, section):
        if node.value in ("", [], {}):
            continue
        harmless = HARMLESS_VALUES.get(path)
        if path not in ADVICE:
            yield node.problem(f"not supported: {REMEDIES.get(path, 'remove this key')}")
        elif harmless and node.text().partition(":")[0] not in harmless:
            yield _unconfined(node, node.text())
        elif path == "networks.*.enable_ipv4" and not node.flag():
            yield node.problem("not supported: every network has IPv4. Remove this key")


def _unconfined(node: YamlNode, value: str) -> Problem:
    return node.problem(f"{value} is not supported: remove it, if the service may run without it")


def _values(service: YamlNode) -> Iterator[Problem]:
    for item in service.at("security_opt").items():
        if security_option(item) not in _PERMISSIVE_SECURITY_OPTIONS:
            yield _unconfined(item, item.text())
    for item in texts(service.at("tmpfs")):
        yield from (
            item.problem(f"invalid option {word!r}: expected size, mode, uid, gid, ro or exec")
            for word in read_tmpfs(item)[1]
            if word not in _HARMLESS_TMPFS_OPTIONS
        )
    for item in service.at("volumes").items():
        yield from (
            item.problem(f"invalid option {word!r}: expected ro, rw, nocopy or a propagation mode")
            for word in unapplied_options(item)
            if word not in _HARMLESS_VOLUME_OPTIONS
        )
    swap = service.at("memswap_limit")
    is_limited = swap.text() not in ("", "-1")
    if is_limited and 0 < swap.read(size_bytes) < _SWAP_FACTOR * memory_limit(service):
        yield swap.problem(
            "not supported: a task may use as much swap as its memory limit. Remove this key, and "
            "turn swap off on the nodes if the service must not use it"
        )
