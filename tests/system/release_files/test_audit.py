"""`make audit` tells a clean result, an advisory and a missing answer apart.

The real pip-audit and npm query a fake server, which implements OSV's `POST /v1/query` and npm's
bulk advisory endpoint.
"""

from __future__ import annotations

import gzip
import json
import os
import subprocess
import threading
from collections.abc import Generator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from tests.release_check import CHECKOUT
from tests.support.prerequisites import program, requires

pytestmark = requires(program("make"), program("npm"))
CLEAN = "no known advisories"
UNREACHABLE = "http://127.0.0.1:1"
OSV_ADVISORY: dict[str, Any] = {"id": "PYSEC-0000-1", "summary": "Overflow", "affected": []}
NPM_ADVISORY = {
    "id": 1,
    "url": "https://example.com/GHSA-0000",
    "title": "Injection",
    "severity": "low",
    "vulnerable_versions": "*",
}


class Database(HTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.vulnerable: set[str] = set()
        self.failing: set[str] = set()
        self.python_queries: set[str] = set()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        database = self.server
        assert isinstance(database, Database)
        body = self.rfile.read(int(self.headers["Content-Length"]))
        query = json.loads(gzip.decompress(body) if self.headers["Content-Encoding"] else body)
        if self.path == "/v1/query":
            names = {query["package"]["name"]}
            database.python_queries.add(f"{query['package']['name']}=={query['version']}")
            answer: object = {"vulns": [OSV_ADVISORY]} if names & database.vulnerable else {}
        else:
            names = set(query)
            answer = {name: [NPM_ADVISORY] for name in names & database.vulnerable}
        is_refused = names & database.failing or self.path.endswith("/quick")  # npm's fallback
        self.send_response(403 if is_refused else 200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())


@pytest.fixture
def database() -> Generator[Database]:
    with Database() as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def audit(url: str, cache: Path, **variables: str) -> tuple[bool, str]:
    """Return whether `make audit` succeeded, and its output."""
    environment = os.environ | {
        "PIP_AUDIT_VULNERABILITY_SERVICE": "osv",
        "PIP_AUDIT_OSV_URL": f"{url}/v1/query",
        "npm_config_registry": url,
        "npm_config_cache": str(cache),
        "npm_config_fetch_retries": "0",
        "no_proxy": "127.0.0.1",
        **variables,
    }
    command = ["make", "--silent", "--no-print-directory", "audit"]
    done = subprocess.run(
        command, cwd=CHECKOUT, env=environment, stdout=subprocess.PIPE, text=True, check=False
    )
    return done.returncode == 0, done.stdout


def test_audit_passes_after_querying_every_pin(database: Database, tmp_path: Path) -> None:
    assert audit(database.url, tmp_path) == (True, f"Python: {CLEAN}\nJavaScript: {CLEAN}\n")
    locks = (path.read_text() for path in CHECKOUT.glob("deploy/requirements*.txt"))
    pins = {line.split()[0] for lock in locks for line in lock.splitlines() if line[0] != " "}
    assert database.python_queries == pins


def test_audit_names_each_advisory(database: Database, tmp_path: Path) -> None:
    database.vulnerable = {"aiohttp", "preact", "esbuild"}
    # With these settings, plain `npm audit` reports nothing.
    passed, text = audit(database.url, tmp_path, npm_config_offline="true", NODE_ENV="production")
    assert not passed
    assert CLEAN not in text
    for expected in (*database.vulnerable, "PYSEC-0000-1", "GHSA-0000"):
        assert expected in text


def test_audit_fails_without_a_network(tmp_path: Path) -> None:
    passed, text = audit(UNREACHABLE, tmp_path)
    assert not passed
    assert CLEAN not in text
    assert "Python: NOT CHECKED" in text
    assert "JavaScript: NOT CHECKED" in text


@pytest.mark.parametrize(("package", "language"), [("yarl", "Python"), ("preact", "JavaScript")])
def test_audit_fails_if_one_query_is_refused(
    database: Database, tmp_path: Path, package: str, language: str
) -> None:
    database.failing = {package}
    passed, text = audit(database.url, tmp_path)
    assert not passed
    assert f"{language}: NOT CHECKED" in text
    assert text.count(CLEAN) == 1
