"""Selection of the deb package for `hivewire machine add`."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.cli.provision.packages import Package, check_source, choose, read
from cluster.client.errors import CliError


def test_newest_matching_package_is_chosen(tmp_path: Path) -> None:
    for name in ("0.9.0+py3.12_amd64", "0.10.0+py3.12_amd64", "1+py3.11_amd64", "1+py3.12_arm64"):
        (tmp_path / f"hivewire_{name}.deb").touch()
    assert choose(str(tmp_path), "3.12", "amd64").version == "0.10.0+py3.12"
    with pytest.raises(CliError, match=r"make package PYTHONS=3\.13 PACKAGE_ARCH=amd64"):
        choose(str(tmp_path), "3.13", "amd64")
    with pytest.raises(CliError, match=r"3\.11 or newer"):
        choose(str(tmp_path), "3.9", "amd64")


def test_single_file_is_checked_by_name_when_name_is_standard() -> None:
    assert choose("renamed.deb", "3.11", "amd64") == Package("renamed.deb", "")
    with pytest.raises(CliError, match=r"needs hivewire_VERSION\+py3\.11_amd64"):
        choose("hivewire_1+py3.13_amd64.deb", "3.11", "amd64")


def test_url_placeholders_are_substituted() -> None:
    found = choose("https://a/hivewire_1%2Bpy{python}_{arch}.deb?b", "3.13", "arm64")
    assert found == Package("https://a/hivewire_1%2Bpy3.13_arm64.deb?b", "1+py3.13")


@pytest.mark.parametrize(("source", "text"), [("http://a/b.deb", "https"), ("/none", "no such")])
def test_http_or_missing_source_is_rejected(source: str, text: str) -> None:
    with pytest.raises(CliError, match=text):
        check_source(source)


def test_non_deb_file_is_rejected() -> None:
    with pytest.raises(CliError, match="expected a deb file"):
        read(Package(__file__, ""))
