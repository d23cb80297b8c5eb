"""The builder's cache, its ELF stripper, and what it requires of the recipe.

`tests/system/release_files` builds and runs real packages.
"""

import json
import os
import py_compile
import re
import shutil
import subprocess
import sys
import zipfile
from hashlib import sha256
from pathlib import Path

import pytest

from cluster.client.errors import CliError
from cluster.client.provision import builder, downloads, wheel

CHECKOUT = wheel.ROOT


@pytest.fixture
def recipe(monkeypatch, tmp_path):
    """Return a copy of the recipe. The cache is empty, and pip has no index."""
    shutil.copytree(CHECKOUT / "deploy/package", tmp_path / "deploy/package")
    monkeypatch.setattr(wheel, "recipe", lambda: tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    return tmp_path


def publish_tool(recipe, version):
    """Write a wheel where pip finds it, lock it as the only build tool, and return its path."""
    path = recipe / f"tool-{version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("tool.py", version)
        info = f"tool-{version}.dist-info"
        archive.writestr(
            f"{info}/METADATA", f"Metadata-Version: 2.1\nName: tool\nVersion: {version}"
        )
        archive.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true")
        archive.writestr(f"{info}/RECORD", "")
    digest = sha256(path.read_bytes()).hexdigest()
    lock = f"tool=={version} --hash=sha256:{digest}"
    (recipe / "deploy/requirements-package.txt").write_text(lock)
    return path


def test_installation_is_read_as_the_wheel_of_the_build_backend(tmp_path):
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path]
    subprocess.run(build, cwd=CHECKOUT, check=True, capture_output=True)
    ours = wheel.contents()
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as built:
        assert {it for it in built.namelist() if "/licenses/" not in it} == ours.keys()
        record = built.read(wheel.RECORD)
    assert wheel.fingerprint(record.decode()) == wheel.fingerprint(ours[wheel.RECORD].decode())


def test_cache_needs_no_index_until_the_lock_changes(recipe):
    published = publish_tool(recipe, "1")
    first = downloads.tools()
    published.unlink()
    assert (downloads.tools() / "tool.py").read_text() == "1"

    os.utime(first, (0, 0))
    publish_tool(recipe, "2")
    assert (downloads.tools() / "tool.py").read_text() == "2"
    assert list(first.parent.iterdir()) == [downloads.tools()]


@pytest.mark.parametrize("damage", ["rm tool.py", ": >tool.py", "touch new.py", "chmod +x tool.py"])
def test_damaged_cache_entry_is_downloaded_again(recipe, damage):
    published = publish_tool(recipe, "1")
    subprocess.run(["sh", "-c", damage], cwd=downloads.tools(), check=True)

    tools = downloads.tools()
    assert [(it.name, it.read_text()) for it in tools.glob("*.py")] == [("tool.py", "1")]
    assert not os.access(tools / "tool.py", os.X_OK)

    published.unlink()
    py_compile.compile(tools / "tool.py")
    assert downloads.tools() == tools


def test_download_with_another_hash_is_refused_and_not_cached(recipe):
    with zipfile.ZipFile(publish_tool(recipe, "1"), "a") as archive:
        archive.writestr("added.py", "")

    with pytest.raises(CliError, match=r"(?s)failed to download.*DO NOT MATCH THE HASHES"):
        downloads.tools()
    assert not any((builder.cache_directory() / "downloads").iterdir())


def test_unknown_architecture_is_refused(tmp_path):
    with pytest.raises(CliError, match="expected amd64 or arm64"):
        builder.build("../armhf", tmp_path)


def test_stripped_program_still_runs(tmp_path):
    original = Path("/bin/echo").read_bytes()
    program = tmp_path / "echo"
    program.write_bytes(downloads.strip(original + b"debug information"))
    program.chmod(0o755)

    assert program.stat().st_size < len(original)
    assert subprocess.check_output([program, "works"]) == b"works\n"


def test_locked_libraries_do_not_depend_on_the_building_computer():
    """Even with `--python-version`, pip evaluates markers for the interpreter that runs it."""
    lock = (CHECKOUT / "deploy/requirements.txt").read_text()
    assert not re.findall(r";.*(?:version|sys_platform|os_name|platform_(?:machine|system))", lock)


def test_both_architectures_ship_the_same_versions():
    lock = json.loads((CHECKOUT / "deploy/package/interpreter.json").read_text())
    amd64, arm64 = (
        {it["name"]: it["version"] for it in packages if it["shipped"]}
        for packages in lock["packages"].values()
    )
    assert amd64 == arm64
    assert {"python", "openssl"} <= amd64.keys()


# COMPAT(0.6): its import path.
@pytest.mark.parametrize(
    "arguments",
    [
        ("-c", "import sys; sys.path.insert(0, sys.argv[1]); import cluster.deleted", "{}"),
        ("-c", "import sys; sys.path.append(sys.argv[1]); import dataplane.deleted", "{}"),
        ("{}/dataplane/sidecar/__main__.py",),
    ],
)
def test_old_daemon_starts_the_helpers_of_its_own_release(tmp_path, arguments):
    home = tmp_path / "lib/hivewire"
    builder._add_old_import_paths(home)
    kept = home / "previous/lib/python3.11/site-packages"
    for name in ("cluster/deleted.py", "dataplane/deleted.py", "dataplane/sidecar/__main__.py"):
        builder._write(kept / name, b"import sys; print(input(), sys.argv[-1], __file__)")
    builder._link(home / "previous/bin/python", sys.executable)
    old = home / "lib/python3.11/site-packages"
    command = [sys.executable, "-I", "-S", *(it.format(old) for it in arguments), "argument"]

    output = subprocess.check_output(command, input="input\n", text=True)
    assert output.startswith(f"input argument {kept}/")
