"""Incremental updates give a sidecar the same configuration as a complete load."""

import contextlib
import gc
import json
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dataplane.dns.from_plan import NameBuilder
from dataplane.dns.sidecar.messages import NO_NAMES, decode_names, encode_names
from dataplane.plan import Name, Network, NodePlan, Pointer, VirtualService
from dataplane.proxy.controller import ProxyController
from dataplane.proxy.messages import NO_CONFIG, decode_config, encode_config
from dataplane.proxy.routes import Credential, ProtocolMode, ProxyConfig, ProxyPort, ProxyRoute
from dataplane.proxy.tls import TlsContexts
from dataplane.sidecar.sync import Receiver, Sender, Update
from tests.unit.dataplane.dns.names import names_of
from tests.unit.dataplane.dns.sample_plan import BLUE, PLAN, RED
from tests.unit.dataplane.proxy.sample_config import ROUTE, TPROXY
from tests.unit.free_port import free_port

pytestmark = pytest.mark.promise("daemon-restart")


class Fault(Enum):
    NONE = auto()
    REPEATED = auto()
    SIDECAR_RESTARTS = auto()
    DAEMON_RESTARTS = auto()
    REQUEST_LOST = auto()
    REPLY_LOST = auto()
    APPLY_FAILS = auto()


@dataclass(frozen=True)
class Reply:
    is_out_of_sync: bool


def check_steps[T](
    steps: Sequence[tuple[T, Fault]],
    empty: T,
    encode: Callable[[T, T], object],
    decode: Callable[[T, Any], T],
) -> None:
    rng = Random(0)
    sender, receiver = Sender(empty, encode, rng), Receiver(empty, decode)
    served: list[T] = []

    def apply(fault: Fault, value: T) -> None:
        if fault is Fault.APPLY_FAILS:
            raise OSError
        served.append(value)

    def request(fault: Fault, update: Update) -> Reply:
        if fault is Fault.REQUEST_LOST:
            raise OSError
        is_in_sync = receiver.receive(update, partial(apply, fault))
        if fault is Fault.REPLY_LOST:
            raise OSError
        return Reply(not is_in_sync)

    for value, fault in steps:
        if fault is Fault.SIDECAR_RESTARTS:
            receiver = Receiver(empty, decode)
        if fault is Fault.DAEMON_RESTARTS:
            sender = Sender(empty, encode, rng)
        sender.set(value)
        for _ in range(2 if fault is Fault.REPEATED else 1):
            served.clear()
            with contextlib.suppress(OSError):
                assert not sender.send(partial(request, fault)).is_out_of_sync
                assert served == [value]
            assert served in ([], [value])


def some[T](items: st.SearchStrategy[T]) -> st.SearchStrategy[tuple[T, ...]]:
    return st.lists(items, max_size=3).map(tuple)


ADDRESS = st.integers(1, 3).map(IPv4Address("10.0.0.0").__add__)
TEXT = st.sampled_from("abc")
BACKENDS = st.sampled_from([(), ROUTE.backends])
ROUTES = some(st.builds(ProxyRoute, TEXT, BACKENDS, st.just(ProtocolMode.HTTP), TEXT))
NAMES = some(st.builds(Name, TEXT, some(ADDRESS), st.booleans(), some(ADDRESS)))
POINTERS = some(st.builds(Pointer, ADDRESS, TEXT))
SERVICES = some(st.builds(VirtualService, ADDRESS, st.just(())))


@st.composite
def networks(draw: st.DrawFn, base: Network) -> Network:
    return replace(
        base,
        names=draw(NAMES),
        pointers=draw(POINTERS),
        services=draw(SERVICES),
        ipv4_only=draw(st.frozensets(ADDRESS)),
    )


@st.composite
def ports(draw: st.DrawFn) -> ProxyPort:
    routes = {it.name: it for it in draw(ROUTES)}
    ordered = tuple(routes[name] for name in sorted(routes))
    return ProxyPort(draw(st.integers(1, 2)), ordered, is_listening=draw(st.booleans()))


@st.composite
def configs(draw: st.DrawFn) -> ProxyConfig:
    keys = [Credential(text.encode(), b"key") for text in draw(some(TEXT))]
    return ProxyConfig(
        {port.port: port for port in draw(some(ports()))},
        {key.digest: key for key in keys},
        draw(st.sampled_from([None, TPROXY, replace(TPROXY, tls_nodes=TPROXY.nodes)])),
        draw(st.booleans()),
    )


SANDBOXES = [*PLAN.sandboxes, *(replace(it, is_ipv6_disabled=True) for it in PLAN.sandboxes)]
PLANS = st.builds(
    NodePlan,
    networks=some(st.just(RED) | networks(RED) | networks(BLUE)),
    sandboxes=some(st.sampled_from(SANDBOXES)),
)
FAULTS = st.sampled_from(Fault)


@given(st.lists(st.tuples(PLANS, FAULTS), min_size=3, max_size=6))
def test_dns_records_equal_a_complete_load(steps: list[tuple[NodePlan, Fault]]) -> None:
    builder = NameBuilder()
    built = [(builder.names_of(plan), fault) for plan, fault in steps]
    assert built == [(names_of(plan), fault) for plan, fault in steps]
    check_steps(built, NO_NAMES, encode_names, decode_names)


@given(st.lists(st.tuples(configs(), FAULTS), min_size=3, max_size=6))
def test_proxy_config_equals_a_complete_load(steps: list[tuple[ProxyConfig, Fault]]) -> None:
    check_steps(steps, NO_CONFIG, encode_config, decode_config)


@pytest.mark.parametrize("fault", Fault)
def test_update_after_a_fault_is_complete(fault: Fault) -> None:
    first, second = names_of(PLAN), names_of(replace(PLAN, networks=(replace(RED, names=()), BLUE)))
    steps = [(first, Fault.NONE), (second, fault), (second, Fault.NONE), (first, Fault.NONE)]
    check_steps(steps, NO_NAMES, encode_names, decode_names)


JSON = st.recursive(
    st.none() | st.integers() | st.just("secret"),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(TEXT, inner, max_size=1),
    max_leaves=6,
)


@given(JSON)
def test_malformed_update_raises_only_value_error(changes: object) -> None:
    update = Update("", "new", json.dumps(changes))
    applied: list[object] = []
    for receiver in (Receiver(NO_NAMES, decode_names), Receiver(NO_CONFIG, decode_config)):
        try:
            receiver.receive(update, applied.append)
        except ValueError as error:
            assert "secret" not in repr(error)  # noqa: PT017  (some documents are valid)


@pytest.mark.parametrize("has_ports", [True, False], ids=["running", "stopped"])
async def test_removed_private_key_leaves_the_daemon(tmp_path: Path, has_ports: bool) -> None:
    controller, credential = ProxyController(tmp_path), Credential(b"chain", b"key")
    reference = weakref.ref(credential)
    number = free_port()
    port = ProxyPort(number, (ProxyRoute("a", (), ProtocolMode.HTTP, "key"),), address="127.0.0.1")
    try:
        await controller.apply([port], {"key": credential}, None)
        del credential
        await controller.apply([replace(port, routes=())] if has_ports else [], {}, None)
        gc.collect()
        assert reference() is None
    finally:
        await controller.apply([], {}, None)


def test_removed_private_key_leaves_the_proxy() -> None:
    credential, contexts = Credential(b"chain", b"key"), TlsContexts()
    sender = Sender(NO_CONFIG, encode_config, Random(0))
    receiver = Receiver(NO_CONFIG, decode_config)
    references: list[weakref.ref[Credential]] = []

    def apply(config: ProxyConfig) -> None:
        references.extend(map(weakref.ref, config.credentials.values()))
        contexts.set_credentials(list(config.credentials.values()))

    for config in (ProxyConfig({}, {credential.digest: credential}), NO_CONFIG):
        sender.set(config)
        sender.send(lambda update: Reply(not receiver.receive(update, apply)))
    assert [reference() for reference in references] == [None]
