"""Without `--package`, a host gets the client's own code."""

from __future__ import annotations

import base64
import io
import subprocess
import sys
import zipfile
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.cli.provision import host, packages, wheel
from cluster.cli.provision.ssh import CommandResult, RemoteShell
from cluster.client.errors import CliError
from cluster.model.version import VERSION

CHECKOUT = Path(__file__).parents[4]
DEB = b"!<arch>\ndebian-binary"


def test_client_packs_the_same_files_as_the_build_backend(tmp_path: Path) -> None:
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)]
    subprocess.run(build, cwd=CHECKOUT, check=True, capture_output=True)
    ours = zipfile.ZipFile(io.BytesIO(wheel.pack(wheel.contents())))
    with ours, zipfile.ZipFile(tmp_path / wheel.FILE_NAME) as built:
        assert {it for it in built.namelist() if "/licenses/" not in it} == set(ours.namelist())
        assert len({wheel.fingerprint(it.read(wheel.RECORD).decode()) for it in (ours, built)}) == 1


def install(
    monkeypatch: pytest.MonkeyPatch,
    cache: Path,
    *,
    is_trusted: bool = True,
    arch: str = "amd64",
    version: str = "",
    record: str = "cluster/old.py",
) -> str:
    """Install on a fake host that has `version` and `record`. Return `built`, `reused` or ""."""
    done: list[str] = []

    def attempt(_remote: RemoteShell, script: str, _stdin: bytes = b"") -> CommandResult:
        output = ""
        if '"$d"/*.deb' in script:
            done.append("built" if "build-from-wheel" in script else "reused")
            output = base64.encodebytes(DEB).decode()
        elif "--print-architecture" in script:
            output = f"3.11\n{arch}"
        elif script.startswith("dpkg-query") and (done or version):
            output = f"installed {version or VERSION}"
        elif "RECORD" in script:
            output = record
        return CommandResult(int("command -v hivewire" in script), output, "")

    monkeypatch.setattr(RemoteShell, "attempt", attempt)
    monkeypatch.setattr(wheel, "contents", Mock(return_value={wheel.RECORD: b"cluster/new.py"}))
    host.install(RemoteShell("host", ()), "", cache, is_trusted=is_trusted)
    return "".join(done)


def test_only_a_managers_package_is_reused(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert install(monkeypatch, tmp_path, is_trusted=False) == "built"
    assert install(monkeypatch, tmp_path) == "built"
    assert install(monkeypatch, tmp_path, arch="arm64") == "built"
    assert install(monkeypatch, tmp_path, is_trusted=False) == "reused"


def test_host_is_upgraded_only_to_other_code_of_no_older_version(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    version = f"{VERSION}+py3.11"
    assert install(monkeypatch, tmp_path, version=version, record="cluster/new.py") == ""
    assert install(monkeypatch, tmp_path, version=version) == "built"
    with pytest.raises(CliError, match="upgrade this client first"):
        install(monkeypatch, tmp_path, version="99.0.0+py3.11")


@given(
    st.sampled_from(["3.11", "3.11/../../a+py3.11"]) | st.text(),
    st.sampled_from(["amd64", "../amd64"]) | st.text(),
)
def test_host_cannot_name_a_file_outside_the_cache(python: str, arch: str) -> None:
    try:
        package = packages.own(Path("/cache"), python, arch)
    except CliError:
        return
    assert Path(package.location).parent == Path("/cache")
