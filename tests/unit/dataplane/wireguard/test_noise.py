"""The handshake and its MACs, checked against recordings of wireguard-go and by round trips."""

from collections.abc import Callable
from functools import partial
from random import Random

import pytest

from dataplane.wireguard.macs import (
    COOKIES_PER_S_MAX,
    HANDSHAKES_PER_S,
    HANDSHAKES_PER_S_MAX,
    MACS_BYTES,
    CookieChecker,
    CookieGenerator,
    HandshakeLimiter,
    InitiationAction,
    hchacha20,
)
from dataplane.wireguard.noise import (
    Identity,
    Initiation,
    MalformedMessageError,
    read_initiation_untrusted,
    respond,
    tai64n,
)
from dataplane.wireguard.session import Session
from tests.unit.dataplane.wireguard import known

SOURCE = ("198.18.0.1", 51900)


def begin(identity: Identity = known.OURS, index: int = known.INDEX) -> Initiation:
    ephemeral = known.EPHEMERAL if identity is known.OURS else known.FLOODER_EPHEMERAL
    return Initiation(identity, known.THEIRS, index=index, ephemeral=ephemeral, stamp=tai64n(100.0))


def test_initiator_matches_recorded_handshake() -> None:
    initiation = begin()
    assert CookieGenerator(known.THEIRS).put_macs(initiation.message, 0) == known.INITIATION

    keys = initiation.finish_untrusted(known.RESPONSE[:-MACS_BYTES])
    session = Session(keys, initiation.index, 0, is_initiator=True)

    assert CookieChecker(known.OURS.public, Random(1).randbytes).has_valid_mac1(known.RESPONSE)
    assert session.encrypt([b""], 0) == [known.KEEPALIVE]
    assert b"hello" in known.decrypted(session, known.HELLO)


def test_responder_matches_recorded_handshake() -> None:
    received = read_initiation_untrusted(known.OURS, known.THEIR_INITIATION[:-MACS_BYTES])
    assert received.key == known.THEIRS
    message, keys = respond(
        received, index=known.RESPONDER_INDEX, ephemeral=known.RESPONDER_EPHEMERAL
    )
    session = Session(keys, known.RESPONDER_INDEX, 0, is_initiator=False)

    assert CookieGenerator(known.THEIRS).put_macs(message, 0) == known.OUR_RESPONSE
    assert b"again" in known.decrypted(session, known.AGAIN)


def test_recorded_cookie_is_used_until_it_expires() -> None:
    generator = CookieGenerator(known.THEIRS)
    message = begin(known.FLOODER, 7).message
    generator.put_macs(message, 0)
    generator.take_cookie_untrusted(known.COOKIE_REPLY, 0)

    assert generator.put_macs(message, 119)[-16:] != bytes(16)
    assert generator.put_macs(message, 120)[-16:] == bytes(16)


def test_hchacha20_matches_the_draft_test_vector() -> None:
    nonce = bytes.fromhex("000000090000004a0000000031415927")
    assert hchacha20(bytes(range(32)), nonce).hex() == (
        "82413b4227b27bfed30e42508a877d73a0f9e4d58a74a853c12ec41326d3ecdc"
    )


def test_cookie_is_bound_to_one_address_and_one_message() -> None:
    rng = Random(2)
    them = Identity(rng.randbytes(32))
    checker, generator = CookieChecker(them.public, rng.randbytes), CookieGenerator(them.public)
    first = generator.put_macs(begin().message, 0)
    assert checker.has_valid_mac1(first)
    assert not checker.has_valid_mac2(first, SOURCE, 0)

    reply = checker.cookie_reply(first, SOURCE, 0)
    with pytest.raises(MalformedMessageError):
        CookieGenerator(them.public).take_cookie_untrusted(reply, 0)
    generator.take_cookie_untrusted(reply, 0)
    second = generator.put_macs(begin(index=8).message, 1)

    assert checker.has_valid_mac2(second, SOURCE, 1)
    assert not checker.has_valid_mac2(second, ("198.18.0.1", 51901), 1)
    assert not checker.has_valid_mac2(second, SOURCE, 121)
    with pytest.raises(MalformedMessageError):  # the reply belongs to the previous message
        generator.take_cookie_untrusted(reply, 1)


def test_handshakes_and_cookie_replies_are_rate_limited() -> None:
    limiter = HandshakeLimiter()
    sources = [(f"198.18.{number // 250}.{number % 250}", 1) for number in range(5000)]
    verdicts = [limiter.admit(source, 0.5, has_cookie=False) for source in sources]
    assert verdicts.count(InitiationAction.ANSWER) == HANDSHAKES_PER_S
    assert verdicts.count(InitiationAction.SEND_COOKIE) == COOKIES_PER_S_MAX

    verdicts = [limiter.admit(source, 0.9, has_cookie=True) for source in sources]
    assert verdicts.count(InitiationAction.ANSWER) == HANDSHAKES_PER_S_MAX - HANDSHAKES_PER_S
    assert limiter.admit(SOURCE, 1.5, has_cookie=False) == InitiationAction.ANSWER


@pytest.mark.promise("node-shares")
@pytest.mark.parametrize("has_cookie", [False, True])
def test_one_address_gets_only_its_share_of_handshakes(*, has_cookie: bool) -> None:
    limiter = HandshakeLimiter()
    for port in range(5000):
        limiter.admit(("198.18.66.66", port), 0.5, has_cookie=has_cookie)
    assert limiter.admit(SOURCE, 0.6, has_cookie=False) is InitiationAction.ANSWER


def test_modified_message_is_rejected_and_original_still_accepted() -> None:
    rng = Random(3)
    initiation = begin()
    reads: list[tuple[bytes, Callable[[bytes], object]]] = [
        (known.RESPONSE[:-MACS_BYTES], initiation.finish_untrusted),
        (known.THEIR_INITIATION[:-MACS_BYTES], partial(read_initiation_untrusted, known.OURS)),
    ]
    for message, read in reads:
        for _ in range(40):
            changed = bytearray(message)
            changed[rng.randrange(12, len(changed))] ^= 1 << rng.randrange(8)
            if changed[43] & 0x80 == message[43] & 0x80:  # X25519 ignores a key's top bit
                with pytest.raises(MalformedMessageError):
                    read(bytes(changed))
        read(message)


DEFORMATIONS: dict[str, Callable[[bytes], bytes]] = {
    "short": lambda it: it[:-1],
    "long": lambda it: it + b"\0",
    "type": lambda it: b"\4" + it[1:],
}


@pytest.mark.parametrize("change", DEFORMATIONS.values(), ids=list(DEFORMATIONS))
def test_message_is_rejected_with_wrong_length_or_type(change: Callable[[bytes], bytes]) -> None:
    with pytest.raises(MalformedMessageError):
        begin().finish_untrusted(change(known.RESPONSE[:-MACS_BYTES]))
    with pytest.raises(MalformedMessageError):
        read_initiation_untrusted(known.OURS, change(known.THEIR_INITIATION[:-MACS_BYTES]))


def test_response_is_rejected_with_another_receiver_index() -> None:
    """Noise does not authenticate the indexes."""
    with pytest.raises(MalformedMessageError):
        begin(index=known.INDEX + 1).finish_untrusted(known.RESPONSE[:-MACS_BYTES])


@pytest.mark.parametrize("key", [bytes(32), b"\x01" + bytes(31), b"short"])
def test_invalid_public_key_is_rejected(key: bytes) -> None:
    with pytest.raises(MalformedMessageError):
        known.OURS.shared_secret(key)
