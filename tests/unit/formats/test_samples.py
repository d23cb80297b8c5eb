"""This code reads the files that each release has written (see `tests.formats.samples`)."""

import json
import subprocess
from base64 import b64encode
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster.agent.state_file import StateFile
from cluster.client.connection import contexts
from cluster.client.stack.releases.history import History
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.images.reference import parse_reference
from cluster.formats.pki.tokens import format_token, parse_token_untrusted
from cluster.formats.releases.release import Result
from cluster.images import catalog as image_catalog
from cluster.model.node import Role
from cluster.node.storage import directories, gossip_keys
from cluster.node.storage.backup import open_untrusted
from cluster.node.storage.keystore import KeyStore
from cluster.runtime.logs import LogReader
from cluster.state.codec import decode_snapshot
from cluster.volumes.catalog import Catalog
from tests.formats import RECORDS, SAMPLES_FILE, recorded_versions
from tests.formats.samples import IMAGE, PASSWORD, VOLUME, replayed
from tests.support.prerequisites import USER_NAMESPACES, requires
from tests.unit.volumes.archive_process import ROOTLESS, describe, extracted, helper

pytestmark = pytest.mark.promise("stored-formats")


@pytest.fixture(params=recorded_versions())
def samples(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    path = RECORDS / request.param / SAMPLES_FILE
    subprocess.run(["tar", "--no-same-owner", "-xf", path, "-C", tmp_path], check=True)
    return tmp_path


def text(samples: Path, name: str) -> str:
    return str(json.loads((samples / "texts.json").read_text())[name])


def test_directories_are_accepted(samples: Path) -> None:
    directories.check(samples / "data", samples / "run", samples / "images")


def test_raft_log_results_in_the_same_state(samples: Path) -> None:
    """Managers of both releases apply the same log, and would otherwise diverge."""
    state = replayed(samples / "data", text(samples, "unlock_key"))
    assert state == decode_snapshot((samples / "state").read_bytes())
    assert PASSWORD in {it.data for it in state.files.values()}
    assert any(it.spec.settings.allowed_names for it in state.services.values())


def test_node_keeps_its_identity(samples: Path) -> None:
    keystore = KeyStore(samples / "data")
    assert keystore.is_locked
    keystore.open(text(samples, "unlock_key"))
    _, identity = keystore.certificates.load_at_any_time()
    assert identity.role is Role.MANAGER
    node = decode_snapshot((samples / "state").read_bytes()).nodes[identity.node]
    assert gossip_keys.load(keystore).public == node.description.gossip_key


def test_backup_is_opened(samples: Path) -> None:
    backup = open_untrusted((samples / "backup").read_bytes(), text(samples, "backup_key"))
    assert PASSWORD in {it.data for it in decode_snapshot(backup.state).files.values()}


def test_join_token_is_parsed(samples: Path) -> None:
    token = text(samples, "join_token")
    assert format_token(parse_token_untrusted(token)) == token


def test_agent_finds_its_task_with_the_log_and_the_volume(samples: Path) -> None:
    assignment = StateFile(samples / "data/worker").load().assignment
    assert assignment is not None
    (task,) = (it.id for it in assignment.tasks.values() if it.spec.mounts)
    log = LogReader(samples / "data/tasks" / task)
    assert [line.data for line in log.read()] == [b"started\n"]
    log.close()
    volumes = Catalog(samples / "data", now=lambda: 0.0)
    assert volumes.find(VOLUME).labels["team"] == "shop"
    assert volumes.users(VOLUME) == [task]


def test_image_is_found_by_its_name(samples: Path) -> None:
    assert image_catalog.Catalog(samples / "images/names").find(parse_reference(IMAGE))


@requires(USER_NAMESPACES)
@pytest.mark.usefixtures("canary")
def test_volume_export_is_restored_as_tar_extracts_it(samples: Path) -> None:
    target, archive = samples / "target", samples / "export.tar"
    assert helper("restore", target, archive.read_bytes(), ROOTLESS).stderr == b""
    assert (target / "symbolic").read_text() == "rows"
    assert describe(target) == describe(extracted(archive.read_bytes(), samples / "tar"))


def test_release_of_a_stack_is_read(samples: Path) -> None:
    configs = [
        {"Spec": {"Labels": dict(it.labels), "Data": b64encode(it.data).decode()}}
        for it in decode_snapshot((samples / "state").read_bytes()).files.values()
        if it.name == "shop.release.1"
    ]

    def get_all(*requests: tuple[str, object]) -> list[JsonObject]:
        return [JsonObject(configs if path == "/configs" else []) for path, _ in requests]

    (release,) = History(Mock(get_all=get_all), "shop").releases
    assert (release.number, release.result) == (1, Result.SUCCEEDED)
    assert release.specs.keys() == {"shop_db", "shop_migrate"}


def test_context_is_read(samples: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(samples / "config"))
    (manager,) = contexts.find("prod").managers
    assert manager.node in decode_snapshot((samples / "state").read_bytes()).nodes
