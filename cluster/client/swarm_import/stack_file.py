"""Generates a stack's Compose file, for both the Docker CLI and hivewire (pure).

The file defines the networks, volumes and configs whose `com.docker.stack.namespace` label names
this stack. It declares all others as `external`. Secrets are always `external`, because defining
one in a Compose file would require keeping its data in a file on disk.
"""

import re

from cluster.client.compose.fields import non_empty, scoped
from cluster.client.compose.interpolation import escaped
from cluster.client.compose.reader import write_yaml
from cluster.client.swarm_import.service import renamed, user_labels, write_service
from cluster.client.swarm_import.source import (
    SourceSwarm,
    attachments,
    is_overlay,
    stack_label,
    supported,
)
from cluster.formats.engine_api.fields import Fields, Json
from cluster.formats.engine_api.port_lists import COUNT, with_ranges
from dataplane.port_ranges import RANGE_PORTS_MIN, format_range

NO_NETWORK = "bridge"
"""Network to list in the Compose file for a service that has no networks in the Swarm.

If the file listed none, `stack deploy` would attach the service to the stack's `default` network.
"""
_NEWER_KEYS = re.compile(r"^ +(start_interval|oom_score_adj):", re.MULTILINE)
"""Keys that are not in Compose format 3.9, the latest that Debian 12's Docker CLI supports."""
_FILE_DEFAULTS = {"uid": "0", "gid": "0", "mode": 0o444}


class StackFile:
    """Builds one Compose file from services and the objects that they refer to."""

    def __init__(self, name: str, source: SourceSwarm, port_offset: int) -> None:
        """Start an empty Compose file.

        Args:
            name: Name of the stack.
            source: The Swarm's objects.
            port_offset: Added to every published port.
        """
        self._name = name
        self._source = source
        self._port_offset = port_offset
        self._sections: dict[str, Json] = {
            section: {} for section in ("services", "networks", "volumes", "configs", "secrets")
        }

    def add(self, service: Fields) -> None:
        """Add a service from `GET /services`, and declare the objects that it refers to.

        Raises:
            InvalidArgumentError: If a value has the wrong type.
        """
        spec = service.fields("Spec")
        container = spec.fields("TaskTemplate").fields("ContainerSpec")
        key = spec.text("Name")
        if stack_label(spec) == self._name:
            key = key.removeprefix(f"{self._name}_")
        # Keep the ports that Swarm assigned automatically, because clients may depend on them.
        ports = service.fields("Endpoint").items("Ports")
        ports = ports or spec.fields("EndpointSpec").items("Ports")
        ranges = with_ranges((it.raw() for it in ports), RANGE_PORTS_MIN)
        self._sections["services"][key] = write_service(spec) | non_empty(
            ports=[self._port(Fields(it)) for it in ranges],
            networks=self._attachments(spec, key),
            volumes=list(map(self._mount, container.items("Mounts"))),
            configs=[self._config(r) for r in container.items("Configs") if r.has("File")],
            secrets=list(map(self._secret, container.items("Secrets"))),
        )

    def text(self) -> str:
        """Return the Compose file as YAML, with `$` escaped in all values."""
        text = write_yaml(escaped(non_empty(**self._sections)))
        return write_yaml({"version": "3.13" if _NEWER_KEYS.search(text) else "3.9"}) + text

    def _declare(self, section: str, name: str, definition: Json | None) -> str:
        """Declare a top-level object (external if `definition` is None), and return its key.

        The entry has a `name` only if Compose would derive another one from the key. A key that
        already stands for a different entry gets a suffix.
        """
        key = re.sub(r"[^a-zA-Z0-9._-]+", "-", name.removeprefix(f"{self._name}_")) or "-"
        while True:
            derived_name = key if definition is None else scoped(self._name, key)
            naming = non_empty(name=None if name == derived_name else name)
            entry = {"external": True, **naming} if definition is None else naming | definition
            if self._sections[section].setdefault(key, entry) == entry:
                return key
            key += "-2"

    def _port(self, port: Fields) -> Json:
        published = port.integer("PublishedPort")
        shifted: Json = {"published": published + self._port_offset} if published else {}
        entry = shifted | renamed(
            port, target="TargetPort", protocol="Protocol", mode="PublishMode"
        )
        if count := port.integer(COUNT):
            entry["published"] = format_range(published + self._port_offset, count)
            entry["target"] = format_range(port.integer("TargetPort"), count)
        return entry

    def _attachments(self, spec: Fields, service: str) -> Json:
        """Return a service's `networks`, and declare them. `service` is its key in the file."""
        networks: Json = {}
        for attachment in attachments(spec) or [Fields({"Target": NO_NETWORK})]:
            key = self._network(self._source.network(attachment.text("Target")))
            # A deployment adds the service's key as an alias by itself.
            aliases = [alias for alias in attachment.texts("Aliases") if alias != service]
            networks[key] = non_empty(aliases=aliases)
        return networks

    def _network(self, network: Fields) -> str:
        if stack_label(network) != self._name or not is_overlay(network):
            return self._declare("networks", network.text("Name"), None)
        network = supported(network)
        subnets = [
            renamed(config, subnet="Subnet", aux_addresses="AuxiliaryAddresses")
            for config in network.fields("IPAM").items("Config")
        ]
        definition = non_empty(
            **renamed(network, attachable="Attachable", internal="Internal", driver_opts="Options"),
            **renamed(network, enable_ipv6="EnableIPv6"),
            ipam=non_empty(config=subnets),
            labels=user_labels(network),
        )
        return self._declare("networks", network.text("Name"), definition)

    def _mount(self, mount: Fields) -> Json:
        kind, source = mount.text("Type") or "bind", mount.text("Source")
        bind, volume = mount.fields("BindOptions"), mount.fields("VolumeOptions")
        if kind == "volume" and source:
            definition = non_empty(
                **renamed(volume.fields("DriverConfig"), driver="Name", driver_opts="Options"),
                labels=user_labels(volume),
            )
            is_defined = definition or stack_label(volume) == self._name
            source = self._declare("volumes", source, definition if is_defined else None)
        return non_empty(
            type=kind,
            source=source,
            **renamed(mount, target="Target", read_only="ReadOnly", consistency="Consistency"),
            bind=renamed(bind, propagation="Propagation", create_host_path="CreateMountpoint")
            | non_empty(recursive="disabled" if bind.flag("NonRecursive") else None),
            volume=renamed(volume, nocopy="NoCopy", subpath="Subpath")
            | non_empty(labels=None if source else user_labels(volume)),
            tmpfs=renamed(mount.fields("TmpfsOptions"), size="SizeBytes", mode="Mode"),
        )

    def _config(self, reference: Fields) -> Json:
        name = reference.text("ConfigName")
        config = self._source.configs.get(name, Fields({}))
        definition = non_empty(
            file=f"./configs/{name}",
            labels=user_labels(config),
            template_driver=config.fields("Templating").text("Name"),
        )
        is_own = stack_label(config) == self._name
        key = self._declare("configs", name, definition if is_own else None)
        # The exported file is private, and `stack deploy` would give the config its owner and mode.
        return _file(key, reference, omits_defaults=not is_own)

    def _secret(self, reference: Fields) -> Json:
        return _file(self._declare("secrets", reference.text("SecretName"), None), reference)


def _file(key: str, reference: Fields, *, omits_defaults: bool = True) -> Json:
    """Return a service's entry for the config or secret that is declared under `key`."""
    file = reference.fields("File")
    values = {"uid": file.text("UID"), "gid": file.text("GID"), "mode": file.integer("Mode")}
    if omits_defaults:
        values = {name: value for name, value in values.items() if value != _FILE_DEFAULTS[name]}
    return {"source": key, "target": file.text("Name"), **values}
