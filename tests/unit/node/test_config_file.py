"""The daemon's configuration file: location, precedence, errors and the packaged example."""

import os
import re
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast

import pytest
from click.testing import CliRunner, Result

import cluster.node.daemon
from cluster.cli.commands.daemon import daemon
from cluster.cli.config_option import options_by_key
from cluster.node import cleanup
from cluster.node.process import log_format, memory_tuning, rootless
from cluster.node.storage import config_file, directories
from cluster.node.storage.config import BackupPlan, NodeConfig

PACKAGE = Path(__file__).parents[3] / "deploy/package"


@dataclass
class Daemon:
    """Runs `hivewire daemon` as root, up to the point where it would start the node."""

    path: Path
    started: list[NodeConfig] = field(default_factory=list)

    def run(self, text: str, *flags: str, **environment: str) -> Result:
        self.path.write_text(text, errors="surrogateescape")
        return CliRunner().invoke(daemon, flags, env=environment, catch_exceptions=False)


def ignore(*_: object) -> None:
    pass


@pytest.fixture
def command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Daemon:
    made = Daemon(tmp_path / "config.toml")
    monkeypatch.setattr(config_file, "SYSTEM_PATH", made.path)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(rootless, "has_capabilities", lambda: True)
    monkeypatch.setattr(memory_tuning, "before_imports", ignore)
    monkeypatch.setattr(log_format, "configure", ignore)
    monkeypatch.setattr(directories, "check", ignore)  # it would read this host's data root
    monkeypatch.setattr(cluster.node.daemon, "run_daemon", made.started.append)
    return made


def test_example_names_every_key_and_is_equivalent_to_flags(command: Daemon) -> None:
    text = re.sub(r"^#(?=[a-z])", "", (PACKAGE / "config.toml").read_text(), flags=re.MULTILINE)
    text = text.replace("/var/backups", str(command.path.parent)).replace("= false", "= true")
    text = re.sub(r"/usr/local/sbin/[a-z-]+", "/bin/true", text)
    settings = tomllib.loads(text)
    assert {*settings, "exec-root"} == options_by_key(daemon).keys()
    flags = [
        f"--{key}" if item is True else f"--{key}={item}"
        for key, value in settings.items()
        for item in (cast("list[str]", value) if isinstance(value, list) else [value])
    ]
    assert command.run(text).exit_code == command.run("", *flags).exit_code == 0
    from_file, from_flags = command.started
    assert from_file == from_flags
    assert from_file.backups == BackupPlan(command.path.parent)


def test_packaged_unit_sets_no_option() -> None:
    unit = (PACKAGE / "hivewire.service").read_text()
    assert re.findall(r"^(?:Environment|ExecStart).*", unit, flags=re.MULTILINE) == [
        "Environment=HIVEWIRE_OPTIONS=",
        "Environment=HOME=%h",  # for hooks
        "ExecStart=/usr/bin/hivewire daemon $HIVEWIRE_OPTIONS",
    ]


def test_flags_and_environment_override_the_file_with_a_warning(
    command: Daemon, caplog: pytest.LogCaptureFixture
) -> None:
    text = 'hostname="a"\ngossip-port=1\nlabel=["a=1"]\nhost-writable=true\nui-actions=true'
    command.run(text, "--hostname=b", "--label=b=2", "--no-host-writable", HIVEWIRE_UI_ACTIONS="0")
    assert command.started == [NodeConfig(hostname="b", gossip_port=1, labels=(("b", "2"),))]
    assert "keys=hostname,host-writable,ui-actions,label" in caplog.text


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("data_root = '/x'", "unknown key 'data_root'; did you mean 'data-root'?"),
        ("[daemon]", "unknown key 'daemon'"),
        ("config = '/x'", "unknown key 'config'"),
        ("node-namespace = '/x'", "unknown key 'node-namespace'"),
        ("gossip-port = '1'", "key 'gossip-port': expected an integer"),
        ("gossip-port = true", "key 'gossip-port': expected an integer"),
        ("gossip-port = 70000", "key 'gossip-port': 70000 is not in the range"),
        ("host-writable = 'no'", "key 'host-writable': expected true or false"),
        ("hide = '/x'", "key 'hide': expected an array of strings"),
        ("hide = [1]", "key 'hide': expected an array of strings"),
        ("hide = ['~/x']", "key 'hide': expected an absolute path"),
        ("data-root = ''", "key 'data-root': expected an absolute path"),
        ("profile = 'wan'", "key 'profile': 'wan' is not one of"),
        ("api-listen = 'x'", "key 'api-listen': "),
        ("backup-every = '0s'", "key 'backup-every': invalid interval"),
        ("run-root = '/a'\nexec-root = '/b'", "key 'exec-root': another key already sets"),
        ("\n# Gr\udcfc\udcdfe", "line 2: invalid encoding: expected UTF-8"),
        pytest.param(f"hide = {'[' * 5000}", "syntax error: ", id="deep nesting"),
        pytest.param(f"hide = {'1' * 5000}", "syntax error: ", id="long number"),
        ("\nhostname = web", "syntax error: Invalid value (at line 2"),
    ],
)
def test_invalid_file_is_rejected_before_the_node_starts(
    command: Daemon, text: str, reason: str
) -> None:
    result = command.run(text)
    assert f"invalid configuration file {command.path}: {reason}" in result.output
    assert (result.exit_code, command.started) == (os.EX_CONFIG, [])
    assert command.run(text, "--help").exit_code == 0


def test_file_from_windows_has_the_same_settings(command: Daemon) -> None:
    command.run("\ufeffhostname = 'web'\r\n")
    assert [it.hostname for it in command.started] == ["web"]


def test_named_file_must_exist_and_replaces_the_default(command: Daemon) -> None:
    assert "/missing.toml: No such file" in command.run("", "--config=/missing.toml").output
    command.run("invalid", "--config", os.devnull)
    assert command.started == [NodeConfig()]


@pytest.mark.parametrize("has_file", [False, True])
def test_rootless_daemon_never_reads_the_system_file(
    command: Daemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, has_file: bool
) -> None:
    def enter(_: Path, arguments: Sequence[str]) -> None:
        monkeypatch.setattr(os, "geteuid", lambda: 0)
        monkeypatch.setattr(rootless, "has_capabilities", lambda: True)
        flags = arguments[arguments.index("--data-root") :]
        raise SystemExit(command.run("invalid", *flags, "/node").exit_code)

    if has_file:
        (tmp_path / "hivewire").mkdir()
        (tmp_path / "hivewire/config.toml").write_text("socket-group = 'own'")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(rootless, "has_capabilities", lambda: False)
    monkeypatch.setattr(rootless, "enter", enter)
    command.run("invalid", XDG_CONFIG_HOME=str(tmp_path), XDG_STATE_HOME=str(tmp_path))
    assert [it.socket_group for it in command.started] == ["own" if has_file else ""]


def test_package_removal_uses_the_configured_directories(command: Daemon) -> None:
    command.run("data-root = '/srv/data'\nlisten = 'unix:///run/api.sock'")
    config = cleanup.configured_directories()
    assert (config.data_root, config.run_root) == (Path("/srv/data"), Path("/run/hivewire"))
    assert command.started[0].api_socket == Path("/run/api.sock")


def test_package_removal_cleans_up_if_data_root_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = NodeConfig(data_root=tmp_path / "deleted", run_root=tmp_path)
    cleaned: list[NodeConfig] = []

    async def clean(config: NodeConfig) -> None:
        cleaned.append(config)

    monkeypatch.setattr(cleanup, "configured_directories", lambda: config)
    monkeypatch.setattr(cleanup, "clean", clean)
    cleanup.main()
    assert cleaned == [config]
