"""Translates a project's networks, secrets and configs into API requests (pure)."""

from __future__ import annotations

import base64
import posixpath
from collections.abc import Mapping

from cluster.compose.fields import STACK_LABEL, Json, labels, non_empty, scoped
from cluster.compose.project import ReadFile
from cluster.compose.tree import YamlNode


def read_network(name: str, node: YamlNode, stack: str) -> Json:
    """Return the body of the request that creates a stack's network.

    Args:
        name: The network's cluster-wide name.
        node: Its definition in the Compose file.
        stack: Name of the stack, for the stack label.
    """
    ipam = node.at("ipam")
    config = [
        non_empty(
            Subnet=item.at("subnet").text(),
            Gateway=item.at("gateway").text(),
            IPRange=item.at("ip_range").text(),
            AuxiliaryAddresses={k: v.text() for k, v in item.at("aux_addresses").entries().items()},
        )
        for item in ipam.at("config").items()
    ]
    return {
        "Name": name,
        "Driver": node.at("driver").text("overlay"),
        "Labels": {**labels(node.at("labels")), STACK_LABEL: stack},
        **non_empty(
            Internal=node.at("internal").flag(),
            Attachable=node.at("attachable").flag(),
            EnableIPv6=node.at("enable_ipv6").flag(),
            Options={key: v.text() for key, v in node.at("driver_opts").entries().items()},
            IPAM=non_empty(Driver=ipam.at("driver").text(), Config=config),
        ),
    }


def read_file_object(
    key: str, node: YamlNode, stack: str, variables: Mapping[str, str], read: ReadFile
) -> Json:
    """Return the body of the request that creates a secret or config, including its data.

    Args:
        key: The object's key in the Compose file.
        node: Its definition.
        stack: Name of the stack.
        variables: Variable values, for an object whose source is `environment`.
        read: Reads the file of an object whose source is `file`.

    Raises:
        ComposeError: If the object does not have exactly one source, or the source is unavailable.
    """
    driver = node.at("driver").text()
    options = {name: value.text() for name, value in node.at("driver_opts").entries().items()}
    data = b"" if driver else _content(node, variables, read)
    return {
        "Name": node.at("name").text() or scoped(stack, key),
        "Labels": {**labels(node.at("labels")), STACK_LABEL: stack},
        "Data": base64.b64encode(data).decode(),
        **non_empty(
            Driver=non_empty(Name=driver, Options=options),
            Templating=non_empty(Name=node.at("template_driver").text()),
        ),
    }


def _content(node: YamlNode, variables: Mapping[str, str], read: ReadFile) -> bytes:
    sources = [key for key in ("file", "content", "environment") if node.has(key)]
    if len(sources) != 1:
        raise node.error("expected exactly one of: file, content, environment, external: true")
    source = node.at(sources[0])
    if sources == ["content"]:
        return source.text().encode()
    if sources == ["environment"]:
        if source.text() not in variables:
            raise source.error(f"variable {source.text()} is not set")
        return variables[source.text()].encode()
    path = posixpath.normpath(posixpath.join(source.location.directory, source.text()))
    try:
        return read(path)
    except OSError as error:
        raise source.error(f"failed to read {path}: {error.strerror}") from None
