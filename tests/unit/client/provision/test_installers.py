"""The package and its installers on hosts with their own settings for apt and needrestart."""

import re
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.runner.files import CHECKOUT
from tests.support.prerequisites import program, requires

pytestmark = requires(program("apt-get"), program("perl"))
RECIPE = yaml.safe_load((CHECKOUT / "deploy/package/nfpm.yaml").read_text())
DEB = RECIPE["overrides"]["deb"]
DEPENDS = [it.split()[0] for it in DEB["depends"]]


def control(name: str, more: str = "") -> str:
    return f"Package: {name}\nVersion: 1\nArchitecture: all\nMaintainer: a\nDescription: a\n{more}"


@pytest.fixture
def minimal_host(root: Path) -> Path:
    """Return a directory with `hivewire.deb`. apt ignores Recommends, and only simulates."""
    stanzas = (control(it, f"Filename: {it}.deb\nSize: 1\n") for it in DEPENDS + DEB["recommends"])
    (root / "Packages").write_text("\n".join(stanzas))
    (root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] file:{root} ./\n")
    subprocess.run(["apt-get", "-qq", "update"], check=True)
    (root / "etc/apt/apt.conf").write_text(
        "APT::Install-Recommends false; APT::Get::Simulate true;"
    )
    (root / "tree/DEBIAN").mkdir(parents=True)
    (root / "tree/DEBIAN").chmod(0o755)
    relations = f"Depends: {', '.join(DEPENDS)}\nRecommends: {', '.join(DEB['recommends'])}\n"
    (root / "tree/DEBIAN/control").write_text(control("hivewire", relations))
    subprocess.run(["dpkg-deb", "--build", "tree", "hivewire.deb"], cwd=root, check=True)
    return root


def installed_by(script: str, directory: Path) -> set[str]:
    output = subprocess.check_output(["sh", "-ec", script], cwd=directory, text=True)
    return set(re.findall(r"(?m)^Inst (\S+)", output))


def cloud_init(command: str) -> str:
    (file,) = yaml.safe_load((CHECKOUT / "deploy/cloud-init.yaml").read_text())["write_files"]
    definitions, found, _ = file["content"].partition("apt_get update")
    assert found
    return definitions + command


def test_package_brings_the_apparmor_parser_without_recommends(minimal_host: Path) -> None:
    installed = installed_by("apt-get install ./hivewire.deb", minimal_host)
    assert "apparmor" in installed
    assert "crun" not in installed


def test_cloud_init_installs_the_recommended_packages(minimal_host: Path) -> None:
    script = (CHECKOUT / "deploy/cloud-init.yaml").read_text()
    (install,) = re.findall(r"apt_get install .*\$file", script)
    assert "crun" in installed_by(cloud_init(f"file=./hivewire.deb; {install}"), minimal_host)


def test_ansible_installs_the_recommended_packages(minimal_host: Path) -> None:
    tasks = (CHECKOUT / "deploy/ansible/roles/hivewire/tasks/install.yml").read_text()
    (install,) = re.findall(r"(apt-get .*\\\n.* \./)\{\{", tasks)
    assert "crun" in installed_by(f"{install}hivewire.deb", minimal_host)


def test_cloud_init_suspends_needrestart(minimal_host: Path) -> None:
    """Like this hook, needrestart's inherits apt's environment."""
    hook = "-o 'APT::Update::Pre-Invoke::=echo Inst suspended=$NEEDRESTART_SUSPEND'"
    script = cloud_init(f"apt_get {hook} -o APT::Get::Simulate=false update")
    assert installed_by(script, minimal_host) == {"suspended=1"}


def test_needrestart_defers_the_daemon_and_keeps_its_other_exceptions() -> None:
    (file,) = (it for it in RECIPE["contents"] if it["dst"].startswith("/etc/needrestart/conf.d/"))
    assert file["dst"].endswith(".conf")
    deferred = """
        use strict;
        my %nrconf = (override_rc => {qr(^dbus) => 0});
        eval do { local $/; <STDIN> }; die $@ if $@;
        my $rules = $nrconf{override_rc};
        for my $unit (@ARGV) {
            print "$unit " if grep { $unit =~ /$_/ && !$rules->{$_} } keys %$rules;
        }
    """
    command = ["perl", "-e", deferred, "dbus.service", "hivewire.service", "cron.service"]
    output = subprocess.check_output(command, input=(CHECKOUT / file["src"]).read_text(), text=True)
    assert output.split() == ["dbus.service", "hivewire.service"]
