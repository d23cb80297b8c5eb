"""Compose's `label_file`, from the files to the labels of a service's containers."""

import pytest

from cluster.client.compose.project import load
from cluster.client.compose.stack import translate
from cluster.client.compose.tree import ComposeError
from cluster.formats.engine_api.service_spec import read_service_spec

FILES = {
    "/s/a.labels": b"\xef\xbb\xbf# owner\r\ncom.example.team=web\r\ntier='a $B'\r\nown=a\r\n",
    "/s/b.labels": b"com.example.team=${TEAM}\n",
    "/s/utf16.labels": "a=b".encode("utf-16"),
}


def labels_of(*services: str) -> dict[str, str]:
    """Return the container labels of a service, given its keys in each Compose file."""
    composed = {
        f"/s/{number}.yaml": f"services: {{web: {{image: x, {keys}}}}}".encode()
        for number, keys in enumerate(services)
    }

    def read(path: str) -> bytes:
        if path not in FILES | composed:
            raise FileNotFoundError(2, "No such file or directory")
        return (FILES | composed)[path]

    (service,) = translate(load(list(composed), {"TEAM": "db"}, read), "s", read).services
    labels = dict(read_service_spec(service).task.labels)
    del labels["com.docker.stack.namespace"]
    return labels


@pytest.mark.parametrize(
    "services",
    [
        ["label_file: [a.labels, ./b.labels], labels: [own=c]"],
        ["label_file: a.labels, labels: {own: c}", "label_file: b.labels"],
    ],
)
def test_later_file_and_then_labels_override(services: list[str]) -> None:
    assert labels_of(*services) == {"com.example.team": "db", "tier": "a $B", "own": "c"}


@pytest.mark.parametrize(
    ("name", "error"),
    [("absent", "failed to read /s/absent"), ("utf16.labels", "utf16.labels:1: .*UTF-8")],
)
def test_unreadable_file_is_named(name: str, error: str) -> None:
    with pytest.raises(ComposeError, match=error):
        labels_of(f"label_file: {name}")
