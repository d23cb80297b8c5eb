"""A plan describes each difference between two specs, and shows no private value."""

import pytest

from cluster.client.terminal.spec_changes import SERVICE, TEXT_CHARS_MAX, Heading, change_lines

MOUNT = {"Type": "volume", "Target": "/a"}
OTHER_MOUNT = {"Type": "volume", "Target": "/b"}


def task(**container: object) -> dict[str, object]:
    return {"TaskTemplate": {"ContainerSpec": container}}


def with_password(password: str) -> dict[str, object]:
    return {**MOUNT, "VolumeOptions": {"DriverConfig": {"Options": {"o": password}}}}


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (["A=1", "B=1", "C=1"], ["B=2", "C=1", "D=1"], ["- A", "~ B", "+ D"]),
        (None, ["A=1"], ["+ A"]),
        (["A=1", "B=1"], ["B=1", "A=1"], ["order changed"]),
        ("A=1", ["A=2"], ["changed"]),
        (["A=1"], "A=2", ["changed"]),
    ],
)
def test_variables_are_only_named(old: object, new: object, expected: list[str]) -> None:
    lines = change_lines(SERVICE, task(Env=old), task(Env=new))
    assert list(lines) == [f"Env: {it}" for it in expected]


@pytest.mark.parametrize(
    ("old", "new", "word"), [(None, "x", "added"), ("x", None, "removed"), ("x", "y", "changed")]
)
def test_private_field_is_only_named(old: str | None, new: str | None, word: str) -> None:
    assert change_lines(SERVICE, task(User=old), task(User=new)) == (f"User: {word}",)
    assert change_lines(SERVICE, task(Args=old and [old]), task(Args=new and [new])) == (
        f"Args: {word}",
    )


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ([MOUNT], [MOUNT, OTHER_MOUNT], "+ Type=volume Target=/b"),
        ([MOUNT, OTHER_MOUNT], [MOUNT], "- Type=volume Target=/b"),
        (None, [MOUNT], "+ Type=volume Target=/a"),
        ([MOUNT], None, "- Type=volume Target=/a"),
        ([MOUNT, OTHER_MOUNT], [OTHER_MOUNT, MOUNT], "order changed"),
    ],
)
def test_list_shows_only_the_items_that_differ(old: object, new: object, expected: str) -> None:
    assert change_lines(SERVICE, task(Mounts=old), task(Mounts=new)) == (f"Mounts: {expected}",)


def test_field_of_a_private_object_is_only_named() -> None:
    old, new = (task(Future={"Token": it}) for it in ("CANARY1", "CANARY2"))
    assert change_lines(SERVICE, old, new) == ("Future.Token: changed",)


def test_item_that_differs_in_a_private_field_is_one_line_without_it() -> None:
    old, new = (task(Mounts=[with_password(it)]) for it in ("CANARY1", "CANARY2"))
    (line,) = change_lines(SERVICE, old, new)
    assert line.startswith("Mounts: ~ Type=volume Target=/a")
    assert "CANARY" not in line


def test_heading_is_printed_and_hides_no_public_field() -> None:
    old, new = (task(Mounts={Heading("/a"): {"Source": it}}) for it in ("one", "two"))
    assert change_lines(SERVICE, old, new) == ("Mounts./a.Source: one -> two",)


def test_long_image_keeps_its_digest_but_another_long_value_is_cut_off() -> None:
    name = "x" * TEXT_CHARS_MAX
    old, new = (task(Image=f"{name}@sha256:{it * 64}") for it in "ab")
    (line,) = change_lines(SERVICE, old, new)
    assert "aaaaaa" in line
    assert "bbbbbb" in line
    assert change_lines(SERVICE, {"Name": name}, {"Name": f"{name}y"}) == (
        f"Name: {name} -> {name[:-1]}…",
    )


def test_image_can_be_added_and_removed() -> None:
    assert change_lines(SERVICE, {}, task(Image="x")) == ("Image: (none) -> x",)
    assert change_lines(SERVICE, task(Image="x"), {}) == ("Image: x -> (none)",)


def test_only_the_mode_of_a_file_is_shown_in_octal() -> None:
    ports = [{"TargetPort": 80}]
    assert change_lines(SERVICE, {}, {"EndpointSpec": {"Ports": ports}}) == (
        "EndpointSpec.Ports: + TargetPort=80",
    )
    for mode, shown in ((0o400, "0400"), ("r", "r")):
        secret = {"SecretName": "key", "File": {"Mode": mode}}
        assert change_lines(SERVICE, {}, task(Secrets=[secret])) == (
            f"Secrets: + key Mode={shown}",
        )


def test_empty_string_is_quoted() -> None:
    assert change_lines(SERVICE, {}, {"Labels": {"hivewire.egress": ""}}) == (
        'Labels.hivewire.egress: (none) -> ""',
    )


def test_derived_labels_show_only_if_nothing_else_differs() -> None:
    derived = {"hivewire.near-volumes": "data", "com.docker.stack.file-modes": "true"}
    named = {**derived, "com.docker.stack.container-name": "db"}
    assert change_lines(SERVICE, {}, {"Labels": named}) == ("ContainerName: (none) -> db",)
    assert len(change_lines(SERVICE, {}, {"Labels": derived})) == 2
