"""Certificates, keys and client CAs as people make and concatenate them."""

import ssl
import subprocess
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from textwrap import indent

import pytest

from cluster.api.backend.problems import observe
from cluster.control.problems import find_problems
from cluster.state.snapshot import Snapshot
from dataplane.proxy.routes import Credential, ProtocolMode
from dataplane.proxy.tls import server_context
from tests.fakes.backend import MemoryBackend
from tests.unit.api.caller import Caller
from tests.unit.api.swarm.https_services import secret, web
from tests.unit.dataplane.proxy.authority import authority

PAIR = authority().issue("a.test")
CERT, KEY, CA, OTHER_CA = PAIR.chain, PAIR.key, authority().pem, authority("other").pem
BOM = b"\xef\xbb\xbf"
GLUED = f"line {len(CERT.splitlines())}: expected each BEGIN and END marker alone on its line"
IN_2150 = 5_680_000_000.0
P256 = "ec -pkeyopt ec_paramgen_curve:P-256"


def data(pem: bytes) -> dict[str, str]:
    return {"Data": b64encode(pem).decode()}


def unserved(backend: MemoryBackend, snapshot: Snapshot | None = None) -> list[str]:
    """Return the problems of hostnames that `doctor` would show."""
    snapshot = snapshot or backend.snapshot()
    found = map(repr, find_problems(snapshot, observe(backend, snapshot)))
    return [it for it in found if "hostname-not-served" in it]


def indented(pem: bytes) -> bytes:
    return indent(pem.decode(), "  ").encode()


@pytest.fixture
async def site(api: Caller) -> Caller:
    await api.post("/secrets/create", secret("a.test"), 201)
    await api.post("/secrets/create", {"Name": "ca", **data(CA)}, 201)
    await api.post("/services/create", web(**{"client-ca": "ca"}), 201)
    return api


@pytest.fixture
def openssl(tmp_path: Path) -> Callable[[str], bytes]:
    """Return a function that makes a key and a certificate for a.test, valid from now."""

    def make(options: str) -> bytes:
        command = (
            f"openssl req -x509 -nodes -subj /CN=a -addext subjectAltName=DNS:a.test {options}"
        )
        subprocess.run(
            [*command.split(), "-keyout", "key", "-out", "cert"], cwd=tmp_path, check=True
        )
        return (tmp_path / "cert").read_bytes() + (tmp_path / "key").read_bytes()

    return make


@pytest.mark.promise("certificate-renewal")
@pytest.mark.parametrize(
    ("name", "pem", "message"),
    [
        pytest.param("site", CERT.rstrip() + KEY, GLUED, id="no final newline"),
        pytest.param("site", KEY.rstrip() + CERT, "line 5: ", id="key without final newline"),
        pytest.param("site", CERT.rstrip() + CA + KEY, GLUED, id="glued chain"),
        pytest.param("site", CERT + indented(CA) + KEY, "indentation", id="skipped issuer"),
        pytest.param("site", (CERT + KEY).replace(b"\n", b" "), "line 1: ", id="one line"),
        pytest.param("site", (CERT + KEY).decode().encode("utf-16"), "UTF-16", id="UTF-16"),
        pytest.param("ca", CA.rstrip() + OTHER_CA, "alone on its line", id="glued CAs"),
        pytest.param("ca", CA + indented(OTHER_CA), "indentation", id="skipped CA"),
    ],
)
async def test_renewed_certificate_is_rejected_unless_clients_can_use_it(
    site: Caller, name: str, pem: bytes, message: str
) -> None:
    path = f"/hivewire/secrets/{name}/replace"
    assert message in await site.refused("POST", path, 400, data(pem))


@pytest.mark.parametrize(
    ("name", "pem"),
    [
        pytest.param("site", (CERT + CA + KEY).rstrip(), id="no newline at the very end"),
        pytest.param("site", (KEY + CERT + CA).replace(b"\n", b"\r\n"), id="CRLF"),
        pytest.param("site", BOM + CERT + BOM + KEY, id="BOMs"),
        pytest.param("site", b"Bag Attributes: \xfc\n" + CERT + b"\n\n" + KEY, id="comments"),
        pytest.param("ca", BOM + CA + CA + OTHER_CA.rstrip(), id="repeated CA"),
    ],
)
async def test_untidy_file_that_the_proxy_reads_is_accepted(
    site: Caller, backend: MemoryBackend, name: str, pem: bytes
) -> None:
    await site.post(f"/hivewire/secrets/{name}/replace", data(pem))
    assert not unserved(backend)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("-newkey rsa:1024", "ee key too small"),
        ("-newkey ec -pkeyopt ec_paramgen_curve:secp256k1", "no TLS handshake succeeds"),
        (f"-newkey {P256} -addext extendedKeyUsage=clientAuth", "serverAuth"),
    ],
)
async def test_certificate_that_fails_every_handshake_is_rejected(
    site: Caller,
    backend: MemoryBackend,
    openssl: Callable[[str], bytes],
    options: str,
    message: str,
) -> None:
    pem = openssl(f"{options} -days 36500")
    backend.set_time(4e9)
    assert message in await site.refused("POST", "/hivewire/secrets/site/replace", 400, data(pem))


async def test_certificate_from_the_future_is_rejected(
    site: Caller, openssl: Callable[[str], bytes]
) -> None:
    body = data(openssl(f"-newkey {P256}"))  # the backend's clock is in 2023
    path = "/hivewire/secrets/site/replace"
    assert "is not valid before" in await site.refused("POST", path, 400, body)


async def test_expired_client_ca_is_a_problem_and_is_replaced_before_the_expired_certificate(
    site: Caller, backend: MemoryBackend, openssl: Callable[[str], bytes]
) -> None:
    backend.set_time(IN_2150)
    (found,) = unserved(backend)
    assert "the client CA in secret ca has expired" in found
    path = "/hivewire/secrets/ca/replace"
    assert "expired on 2120-01-01" in await site.refused("POST", path, 400, data(OTHER_CA))
    await site.post(path, data(openssl(f"-newkey {P256} -days 99999")))
    assert not unserved(backend)


def with_data(snapshot: Snapshot, name: str, pem: bytes) -> Snapshot:
    files = {
        i: replace(it, data=pem) if it.name == name else it for i, it in snapshot.files.items()
    }
    return replace(snapshot, files=files)


@pytest.mark.usefixtures("site")
@pytest.mark.parametrize(("name", "rest"), [("site", KEY), ("ca", CA)], ids=["site", "ca"])
async def test_unusable_secret_of_an_earlier_release_is_a_problem(
    backend: MemoryBackend, name: str, rest: bytes
) -> None:
    snapshot = with_data(backend.snapshot(), name, CERT.rstrip() + rest)
    (found,) = unserved(backend, snapshot)
    assert f"invalid secret {name}: {GLUED}" in found


def test_intermediate_client_ca_admits_only_its_own_clients(tmp_path: Path) -> None:
    def issue(name: str, issuer: str) -> Path:
        signer = f"-CA {issuer} -CAkey {issuer}" if issuer else ""
        command = f"openssl req -x509 -nodes -newkey {P256} -subj /CN={name} -keyout - {signer}"
        pem = subprocess.check_output(command.split(), cwd=tmp_path)
        (tmp_path / name).write_bytes(pem)
        return tmp_path / name

    def connect(pair: Path) -> None:
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.load_verify_locations(cadata=CA.decode())
        client.load_cert_chain(pair)
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        ends = client.wrap_bio(down, up, server_hostname="a.test"), server.wrap_bio(up, down, True)
        for end in ends * 3:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
        assert ends[1].getpeercert()

    issue("root", "")
    server = server_context(
        Credential(CERT, KEY, issue("team", "root").read_bytes()), ProtocolMode.HTTP
    )
    connect(issue("member", "team"))
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(issue("stranger", "root"))
