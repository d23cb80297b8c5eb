"""New hostnames get a private peer, and those whose tasks have seen their clients do not."""

from dataclasses import replace

import pytest

from cluster.dispatch.https_info import routes
from cluster.model.errors import FailedPreconditionError, InvalidArgumentError
from cluster.model.https.settings import read_https
from cluster.model.ids import FileId, ServiceId
from cluster.model.node import NodeDescription
from cluster.model.protocol_level import check_features
from cluster.model.secret_config import FileKind, SecretOrConfig
from cluster.state import peers
from cluster.state.changes import DeleteService, PutNode, PutService
from cluster.state.codec import decode_snapshot, encode_snapshot
from cluster.state.sites import peers_of
from cluster.state.snapshot import Snapshot
from tests.unit.state.objects import W1, WEB, after, service, then

pytestmark = pytest.mark.promise("https-backends")
PAIR = SecretOrConfig(FileId("pair"), FileKind.SECRET, "pair", b"")


def at_level(level: int) -> PutNode:
    return PutNode(replace(W1, description=NodeDescription("w1", protocol_level=level)))


def put(locations: str, name: str = "web", **options: str) -> PutService:
    labels = {"hivewire.https": locations, "hivewire.https.tls": "pair"}
    labels |= {f"hivewire.https.{key.replace('_', '-')}": it for key, it in options.items()}
    made = service(name, ServiceId(f"s-{name}"))
    return PutService(replace(made, spec=replace(made.spec, https=read_https(labels, (80,)))))


def private(snapshot: Snapshot) -> set[str]:
    """Return the locations that nodes serve with a private peer, as `service inspect` shows."""
    found: set[str] = set()
    for route in routes(replace(snapshot, files={PAIR.id: PAIR})):
        paths = route.routing.paths if route.routing else ()
        prefixes = [it.prefix for it in paths if it.has_private_peer]
        prefixes += [""] if route.has_private_peer else []
        found.update(name + prefix for name in route.names for prefix in prefixes)
    settings = (it.spec.https for it in snapshot.services.values() if it.spec.https)
    shown = (item for https in settings for item in peers_of(https, snapshot).items())
    assert found == {location for location, peer in shown if peer == "private"}
    return found


def test_new_hostname_has_a_private_peer_if_its_http_is_parsed() -> None:
    state = after(
        at_level(4),
        put("a.test"),
        put("b.test/api", "api", backend_protocol="h2"),
        put("b.test", "client", peer="client"),
        put("c.test", "raw", backend_protocol="bytes"),
        put("d.test", "own", tls="passthrough"),
    )
    assert private(state) == {"a.test", "b.test/api"}


def test_hostname_from_before_the_upgrade_keeps_the_client_address() -> None:
    mixed = after(at_level(3), put("old.test"))
    assert (private(mixed), mixed.client_peers) == (set(), ())
    state = then(mixed, at_level(4), put("new.test", "new"))
    assert private(state) == {"new.test"}
    removed = decode_snapshot(encode_snapshot(then(state, DeleteService(WEB))))
    assert private(then(removed, put("old.test", "a"), put("old.test/b", "b"))) == {"new.test"}


def test_backup_from_before_the_upgrade_keeps_the_client_address() -> None:
    restored = decode_snapshot(encode_snapshot(after(at_level(3), put("old.test"))))
    assert private(then(restored, at_level(4), put("old.test"))) == set()


def test_rollback_target_from_before_the_upgrade_keeps_the_client_address() -> None:
    earlier = put("old.test").service
    unpublished = replace(service(), previous_spec=earlier.spec)
    state = after(at_level(3), PutService(unpublished), at_level(4), PutService(earlier))
    assert private(state) == set()


def test_further_hostname_of_an_application_does_not_open_its_internal_pages() -> None:
    state = after(at_level(3), put("old.test"), at_level(4), put("new.test", "new"))
    state = then(state, put("renamed.test,new.test/old"))
    assert private(state) == {"new.test"}


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        ("old.test", "old.test,www.old.test"),
        ("*.old.test", "app.old.test"),
        ("*.old.test", "app.old.test/admin"),
        ("app.old.test", "*.old.test,other.test"),
    ],
)
def test_removed_application_keeps_the_client_address_under_other_names(
    earlier: str, later: str
) -> None:
    state = after(at_level(3), put(earlier), at_level(4), DeleteService(WEB), put(later))
    assert private(state) == set()


def test_wildcard_beside_an_earlier_hostname_has_a_private_peer() -> None:
    state = after(at_level(3), put("app.old.test"), at_level(4), put("*.old.test", "new"))
    assert private(state) == private(then(state, DeleteService(WEB))) == {"*.old.test"}


def test_private_hostname_stays_private_beside_one_that_is_not() -> None:
    state = after(at_level(3), put("old.test"), at_level(4), DeleteService(WEB), put("new.test"))
    state = then(state, put("new.test,old.test"), put("new.test,old.test", hsts="1h"))
    assert private(state) == {"new.test"}


@pytest.mark.parametrize(
    "options", [{"peer": "client"}, {"backend_protocol": "bytes"}, {"tls": "passthrough"}]
)
def test_only_the_label_ends_the_client_address(options: dict[str, str]) -> None:
    state = after(at_level(4), put("a.test", **options), put("a.test"))
    assert private(state) == set()
    state = then(state, DeleteService(WEB), put("a.test"))
    assert private(state) == set()
    state = then(state, put("a.test", peer="private"))
    assert private(state) == {"a.test"}
    assert private(then(state, put("a.test"))) == set()  # as in a rollback


def test_limit_forgets_only_the_oldest_removed_locations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "LOCATIONS_MAX", 3)
    state = after(at_level(3), put("old.test"), at_level(4), put("used.test", "a", peer="client"))
    state = then(state, *(put(f"{number}.test", peer="client") for number in range(4)))
    assert state.client_peers == ("old.test", "used.test/", "2.test/", "3.test/")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"peer": "public"}, "expected private or client"),
        ({"peer": "private", "tls": "passthrough"}, "could then forge"),
        ({"peer": "private", "backend_protocol": "bytes"}, "could then forge"),
    ],
)
def test_invalid_label_is_rejected(options: dict[str, str], message: str) -> None:
    with pytest.raises(InvalidArgumentError, match=message):
        put("a.test", **options)


def test_label_waits_for_the_last_node_of_an_upgrade() -> None:
    check_features(put("a.test"), 3)
    with pytest.raises(FailedPreconditionError, match="peer: finish the upgrade"):
        check_features(put("a.test", peer="private"), 3)
