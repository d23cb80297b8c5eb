"""Generates the Compose support matrix from the Compose schema and `compose.ignored`."""

from collections.abc import Iterator, Mapping
from enum import StrEnum

from cluster.client.compose.build import REJECTED as REJECTED_IN_BUILD
from cluster.client.compose.ignored import ADVICE, TRANSLATED
from cluster.client.compose.project import SECTIONS
from cluster.client.compose.rejected import HARMLESS_VALUES, REMEDIES
from cluster.client.compose.schema import Schema, specification
from docs.generate import compose_life_cycle
from docs.generate.markdown import table

_INTRODUCTION = """
# Compose files

`hivewire stack deploy` reads files that follow the
[Compose Specification](https://compose-spec.io). To check a file without changing the cluster, run:

```sh
hivewire stack deploy --dry-run -c compose.yaml app
```

The tables list every key of the specification with one of these statuses:

- **Supported**: The key takes effect. If a note limits its values, other values are rejected unless
  the note states otherwise.
- **Ignored**: The key only asks for more privileges, or does not affect a task's confinement, data
  or program. The stack is deployed without it, and the command prints a note unless you pass
  `--quiet`.
- **Rejected**: The command fails and changes nothing.

The keys nested under an ignored or rejected key are not listed. `*` stands for a name that you
choose. Keys that start with `x-` are allowed as extensions, and any other unknown key is an error.
The keys of an `external` object, other than its name, are ignored with a note. But if an external
network is declared `internal` or `encrypted`, it must be so.

The tables do not apply to `docker stack deploy`, which translates the file in the Docker CLI and
supports fewer keys. It sends nothing for the others, so the managers cannot refuse them. It names
most of them, but not `tmpfs` or `depends_on`.
hivewire's own settings are [labels](labels.md) under `deploy.labels`.
"""
_COMPARISON = """
## Owners and modes of files

These rules apply to [shipped files](containers.md#shipped-files), and to secrets and configs
with `file`. A change of the result causes a rolling update.

- A file that others can read on the client belongs to root. It has the mode 0555 if it is
  executable, and otherwise 0444, so that all checkouts of a project give the same service.
- Any other file keeps its numeric owner and its mode. As with Compose, a service that runs as
  another user, other than root, cannot read it.
- `uid`, `gid` and `mode` in a service's `secrets` or `configs` take precedence. Compose ignores
  them for a file.
- A secret whose file is missing keeps the owner and mode that it has in the deployed service.
- Shipped directories belong to root, and have the mode 0755.
- In a [writable directory](containers.md#writable-directories), the directories and the
  public files belong to the task's user instead, who may write to them.
- A service that was deployed without these rules, as by Docker's client, keeps its public files,
  with a note. To apply them, add `com.docker.stack.file-modes: 'true'` to its `deploy.labels`.

## Moved tags

`hivewire stack deploy` looks up each tag, and pins the services that name it to one digest. If the
tag has moved since the last deployment, the first matching row applies:

| Case | The service |
|---|---|
| The stack builds the image, or `image` has changed | Gets the new image |
| It is a completed one-off task without `pull_policy: always`, and no migration | Keeps its image |
| `--resolve-image always` is given | Gets the new image |
| `--resolve-image changed` or `never` is given | Keeps its image |
| The tag has `pull_policy: always` | Gets the new image |
| The tag has `pull_policy: missing` | Keeps its image. The tag is not looked up. |
| It has data of its own | Keeps its image. The summary names the command that upgrades it. |
| Any other service | Gets the new image |

The deployment fails before its first change in three cases. `--resolve-image changed` then deploys
with the images that run.

1. The policies of a tag disagree. Its services would run two versions.
2. Data keeps a tag without a policy, and a service without data names it too. The tag may be a
   release, which would reach only some services.
3. Data keeps a tag without a policy, and nothing else changes. The deployment would succeed without
   releasing anything.

- A service has data of its own if it is [bound to a node](../guides/volumes.md), is not global, and
  does not share its volumes.
- One service's policy applies to all that name its tag, and to its `pre_start` steps. But `always`
  on a service without data does not upgrade a server with data.
- A [migration](../guides/releases.md#migrate-before-an-update) is a one-off task that others wait
  for, or that a service with the same tag depends on.
- The table also applies after `stack rm`, as long as the service's volumes are bound and their
  bindings record an image.
- A bound service that was deployed without a digest counts as if its tag had moved. Until it gets a
  digest, it runs the image that its node has stored under the tag. That changes if the tag is
  pulled or loaded on that node, if the image is pruned, or if the volume moves.
- `docker stack deploy` looks up every tag, and the managers refuse the new digest if a service of
  that tag has data, or if it would run a completed one-off task again. Pass
  `--resolve-image changed` to keep the images. That client rejects `pull_policy`, so to follow a
  tag, as a migration must, add `com.docker.stack.pull-policy: always` to the `deploy.labels` of its
  services. Both clients accept this label.

## Differences from docker compose

Variables, env files, merging, `extends`, `include`, profiles and the short syntaxes give the same
values as in Docker Compose 5.5, with these exceptions. Some invalid files are accepted too.

- **An unquoted `;`, `&`, `|`, `<` or `>` in a command** is ordinary text. Compose silently drops
  the rest of the command. Neither runs a shell: use `sh -c`.
- **An unquoted date**, such as `2026-01-01`, stays as written. Compose appends a time and a zone.
- **`v:/data`** mounts the volume `v`. Compose takes a single letter for a Windows drive.
- **`:80:80`** is rejected, because an unset variable may have emptied the address. Compose opens
  the port at all addresses.
- **`8000-8009:80`** publishes all ten ports, as in Swarm. Compose picks a free one.
- **Of two entries for one mount, secret, port, variable or env file**, the last one always applies.
  In Compose, that depends on their spelling, such as `/data/` and `/data`, and on whether a merged
  list repeats an entry.
- **`!reset` on a single variable or label** always removes it. Compose keeps it if the earlier
  value is a list, or the result of a merge.
- **A variable without a value** always takes the value of its project, also in a mapping of an
  included file and at the very end of an env file, where Compose misses it. If there is no value,
  the image's `ENV` applies, because a service spec cannot remove a variable.
- **Swarm's placeholders in a variable**, such as `{{.Task.Slot}}` or `{{/* a comment */}}`, are
  expanded. Any other `{{` is text up to the next `}}`, and is rejected in a hostname or mount.
- **A file that is not UTF-8** is rejected. Compose reads a Compose file in UTF-16, and replaces the
  invalid bytes in an env file.
- **A carriage return within a line of an env file** is rejected. Compose reads a file with such
  line endings as one line. In a value, write `\\r` in double quotes.
- **A variable or build argument without a name**, as in `=x`, is left out, because no program
  could read it.
- **A variable, label or option whose name starts with `x-`** is kept. In a mapping, Compose takes
  it for an extension, and turns it into an entry named `#extensions`.
- **An unused secret or config** is created if its content is available, as in Swarm, because
  another stack may use it.
- **The stack's name** keeps its capital letters, and defaults to the name of the working directory
  instead of the first file's, because another name would select other volumes. Parent directories
  are not searched for a Compose file, so that no other stack is deployed by accident.
- **Likely mistakes are rejected:** an unknown mount option, an empty mount `target`, bind `source`
  or `file`, a bind source such as `~user/data`, and `!!binary`.
"""
_TOP_LEVEL = ("name", "include", "version", *SECTIONS)
_SECTIONS: Mapping[str, str] = {
    "": "Top-level keys",
    "services.*.": "Services",
    "services.*.build.": "Service builds",
    "services.*.deploy.": "Service deployment",
    "services.*.healthcheck.": "Service health checks",
    "services.*.networks.*.": "Service networks",
    "services.*.ports.": "Service ports",
    "services.*.pre_start.": "Steps before a service starts",
    "services.*.volumes.": "Service volumes",
    "networks.*.": "Networks",
    "volumes.*.": "Volumes",
    "secrets.*.": "Secrets",
    "configs.*.": "Configs",
}
"""The heading of each table, by the prefix of its key paths."""
_REJECTED: Mapping[str, str] = {
    **{f"services.*.build.{k}": f"{v[0].upper()}{v[1:]}." for k, v in REJECTED_IN_BUILD.items()},
    **{path: f"{text[0].upper()}{text[1:]}." for path, text in REMEDIES.items()},
    "services.*.networks.*.driver_opts": "",
    "services.*.volumes.volume.subpath": "",
    "secrets.*.driver": "Use `file` or `environment`.",
}
"""Notes on the keys that the client or the daemon rejects."""
_ONE_CACHE = "With buildah and podman, one repository."
_IMAGES_ONLY = "Not for image `host`."
_NOTES: Mapping[str, str] = {
    "version": "Obsolete: any value is accepted and has no effect.",
    "jobs": (
        "A job has `triggers`, and otherwise the keys of a service with the same status. `manual: "
        "false`, `concurrency: queue` and a second schedule are rejected. See "
        "[Run scheduled jobs](../guides/jobs.md)."
    ),
    "services.*.build": "See [Build images](../guides/images.md#build-images-when-you-deploy).",
    "services.*.build.additional_contexts": "Directories and URLs, but not `service:NAME`.",
    "services.*.build.cache_from": _ONE_CACHE,
    "services.*.build.cache_to": _ONE_CACHE,
    "services.*.build.no_cache_filter": "Only with docker.",
    "services.*.build.platforms": "Must list the manager's, and no other of the cluster.",
    "services.*.build.secrets": "From `file` or `environment`.",
    "services.*.build.tags": "Applied in the builder and in the cluster.",
    "services.*.container_name": (
        "A DNS alias of the service. Except for a job, also the name of its first running replica "
        "in commands such as `exec`. If several services have it, a manager rejects the command."
    ),
    "services.*.cpu_quota": "With `cpu_period`, another way to write `cpus`.",
    "services.*.memswap_limit": (
        "A task may use as much swap as its memory limit. A value that allows less is rejected."
    ),
    "services.*.platform": "`linux/amd64` or `linux/arm64`. It becomes a placement constraint.",
    "networks.*.enable_ipv4": "IPv4 is always enabled, so `false` is rejected.",
    "services.*.cpus": "`deploy.resources` takes precedence.",
    "services.*.depends_on": "See [migrations](../guides/releases.md#migrate-before-an-update).",
    "services.*.pre_start": "Each step runs as a job, before the service is created or updated.",
    "services.*.pre_start.per_replica": "`false`.",
    "services.*.group_add": _IMAGES_ONLY,
    "services.*.image": "Required without `build`. `host` runs a program of the host.",
    "services.*.links": "The alias in `SERVICE:ALIAS` resolves for all services of the network.",
    "services.*.logging.driver": "`json-file`, `local`, `journald`, `syslog` or `none`.",
    "services.*.logging.options": "See [Logs](../guides/monitoring.md#ship-logs).",
    "services.*.mem_limit": "`deploy.resources` takes precedence.",
    "services.*.mem_reservation": "`deploy.resources` takes precedence.",
    "services.*.network_mode": (
        "`host`, `none` or `bridge`. A service cannot use the addresses and routes of another one, "
        "such as a VPN client."
    ),
    "services.*.oom_score_adj": _IMAGES_ONLY,
    "services.*.pids_limit": "`deploy.resources` takes precedence.",
    "services.*.ports.host_ip": (
        "An address or a CIDR. Requires `published`, and must be the same for TCP and UDP."
    ),
    "services.*.ports.protocol": "`tcp` or `udp`.",
    "services.*.pull_policy": (
        "`always` follows a [moved tag](#moved-tags). `missing`, `if_not_present` and `never` keep "
        "the image. With `never`, a new image must be loaded or built. Other values are ignored."
    ),
    "services.*.read_only": _IMAGES_ONLY,
    "services.*.restart": (
        "`deploy.restart_policy` takes precedence. Without `deploy`, the "
        "[default](../guides/compose.md#restarts-and-slow-starts) is `on-failure`."
    ),
    "services.*.scale": "`deploy.replicas` takes precedence.",
    "services.*.security_opt": (
        "`no-new-privileges`. Values that lift a restriction, such as `seccomp=unconfined`, are "
        "ignored."
    ),
    "services.*.sysctls": f"Only namespaced parameters. {_IMAGES_ONLY}",
    "services.*.tmpfs": (
        "The options `size`, `mode`, `uid`, `gid`, `ro`, `exec` and `noexec` (the default). "
        "Harmless options, such as `noatime`, are ignored."
    ),
    "services.*.ulimits": _IMAGES_ONLY,
    "services.*.volumes": (
        "See [relative mounts](../guides/compose.md#relative-mounts). `:readonly` means `:ro`. "
        "The options for SELinux and consistency, such as `:z`, are ignored."
    ),
    "services.*.volumes_from": (
        "A service's `volumes`, which must all have a source, and cover its image's `VOLUME` paths."
    ),
    "services.*.volumes.bind.propagation": "All modes except `shared` and `rshared`.",
    "services.*.volumes.bind.recursive": "All values except `writable`.",
    "services.*.volumes.type": "`bind`, `volume` or `tmpfs`.",
    "networks": "Only networks that a service uses are created.",
    "networks.*.driver": "`overlay`, or `bridge`, which means the same.",
    "networks.*.driver_opts": "`encrypted` and `com.docker.network.driver.mtu`.",
    "networks.*.ipam.driver": "`default`.",
    "volumes.*.driver": "`local`.",
    "volumes.*.driver_opts": "`type`, `device` and `o`.",
    "secrets.*.template_driver": "`golang`.",
    "configs.*.template_driver": "`golang`.",
}


class KeySupport(StrEnum):
    """The way in which `hivewire stack deploy` treats a key."""

    SUPPORTED = "Supported"
    IGNORED = "Ignored"
    REJECTED = "Rejected"


def blocks() -> Iterator[str]:
    """Yield the blocks of the page.

    Raises:
        ValueError: If a table mentions a key that the schema does not have.
    """
    keys = {path: support for path, support, _ in schema_keys()}
    translated = (f"{path}.{key}" for path, names in TRANSLATED.items() for key in names.split())
    if unknown := {*translated, *ADVICE, *_NOTES, *_REJECTED} - keys.keys():
        raise ValueError(f"keys are not in the Compose schema: {sorted(unknown)}")
    rows: dict[str, list[tuple[str, str, str]]] = {prefix: [] for prefix in _SECTIONS}
    for path, support in sorted(keys.items()):
        prefix = max((it for it in _SECTIONS if path.startswith(it)), key=len)
        rows[prefix].append((f"`{path.removeprefix(prefix)}`", support, _note(path)))
    yield _INTRODUCTION
    for prefix, heading in _SECTIONS.items():
        yield f"## {heading}"
        if prefix:
            yield f"These keys are under `{prefix.removesuffix('.')}`."
        yield table(("Key", "Status", "Notes"), rows[prefix])
    yield _COMPARISON
    yield from compose_life_cycle.blocks()


def schema_keys(
    schema: Schema | None = None, prefix: str = ""
) -> Iterator[tuple[str, KeySupport, Schema]]:
    """Yield the path, status and schema of each key, except below an ignored or rejected key."""
    for variant in schema_variants(specification() if schema is None else schema):
        if "items" in variant:
            yield from schema_keys(variant["items"], prefix)
        for child in variant.get("patternProperties", {}).values():
            yield from schema_keys(child, f"{prefix}*.")
        for key, child in variant.get("properties", {}).items():
            support = _support(prefix + key)
            yield prefix + key, support, child
            if support is KeySupport.SUPPORTED and prefix + key != "jobs":  # see its note
                yield from schema_keys(child, f"{prefix}{key}.")


def schema_variants(schema: Schema) -> Iterator[Schema]:
    """Yield a schema and, recursively, the schemas that it references or combines."""
    yield schema
    if "$ref" in schema:
        yield from schema_variants(specification()["$defs"][schema["$ref"].rpartition("/")[2]])
    for keyword in ("allOf", "anyOf", "oneOf"):
        for part in schema.get(keyword, ()):
            yield from schema_variants(part)


def _support(path: str) -> KeySupport:
    parent, _, key = path.rpartition(".")
    is_hook_key = parent == "services.*.pre_start"
    if path in _REJECTED or (is_hook_key and key not in TRANSLATED[parent].split()):
        return KeySupport.REJECTED
    if path in _TOP_LEVEL or parent == "include" or key in TRANSLATED.get(parent, "").split():
        return KeySupport.SUPPORTED
    return KeySupport.IGNORED if path in ADVICE else KeySupport.REJECTED


def _note(path: str) -> str:
    advice = f"{ADVICE[path][0].upper()}{ADVICE[path][1:]}." if path in ADVICE else ""
    if path in HARMLESS_VALUES:
        values = ", ".join(f"`{it}`" for it in HARMLESS_VALUES[path])
        advice += f" Values other than {values} are rejected."
    return _NOTES.get(path) or _REJECTED.get(path) or advice
