"""Names and options of volumes."""

import pytest

from cluster.formats.volumes.driver import (
    BoundDirectory,
    FileSystem,
    backing,
    check_driver,
    check_name,
)
from cluster.model.errors import ClusterError, InvalidArgumentError

pytestmark = pytest.mark.promise("stored-formats")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, None),
        (
            {"type": "nfs", "o": "addr=10.88.0.9,rw", "device": ":/srv/data1"},
            FileSystem("nfs", ":/srv/data1", "addr=10.88.0.9,rw"),
        ),
        ({"type": "none", "o": "bind", "device": "/srv"}, BoundDirectory("/srv")),
        ({"type": "None", "o": "bind,ro", "device": "/srv"}, BoundDirectory("/srv", True)),
        ({"type": "tmpfs", "device": "tmpfs"}, FileSystem("tmpfs", "tmpfs", "")),
    ],
)
def test_valid_driver_options_are_parsed(options: dict[str, str], expected: object) -> None:
    assert backing(options) == expected


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"o": "bind"}, 'missing required option: "type"'),
        ({"type": "none", "o": "bind"}, 'missing required option: "device"'),
        ({"type": "none", "device": "/srv"}, 'type "none" is not supported'),
        ({"type": "none", "o": "bind", "device": "srv"}, "absolute path"),
        ({"type": "none", "o": "bind,noexec", "device": "/srv"}, '"noexec"'),
        ({"type": "nfs", "o": "rw", "device": ":/srv"}, "addr=HOST"),
        ({"type": "ext4", "device": "/dev/sda1"}, '"ext4" is not supported'),
        ({"size": "10G"}, "quota"),
        ({"shared": "true"}, 'invalid option: "shared"'),
    ],
)
def test_invalid_driver_options_are_rejected(options: dict[str, str], words: str) -> None:
    with pytest.raises(ClusterError, match=words):
        backing(options)


@pytest.mark.parametrize("name", ["a", "", "a/b", "..", ".a", "a b", "a" * 201, "é1"])
def test_invalid_volume_name_is_rejected(name: str) -> None:
    with pytest.raises(InvalidArgumentError, match="volume name"):
        check_name(name)


def test_other_drivers_are_rejected_by_name() -> None:
    check_driver("")
    check_driver("local")
    with pytest.raises(ClusterError, match='"rexray/dobs" is not supported'):
        check_driver("rexray/dobs")


def test_short_name_gets_the_error_of_docker() -> None:
    with pytest.raises(InvalidArgumentError, match="volume name is too short"):
        check_name("a")
