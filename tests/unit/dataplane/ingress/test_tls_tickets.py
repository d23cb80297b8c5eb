"""Ticket keys are set only through the TLS library that the `ssl` module itself uses."""

from __future__ import annotations

import runpy
import ssl

import pytest

from dataplane.ingress import tls_tickets


def test_another_copy_of_openssl_is_never_called(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ssl, "OPENSSL_VERSION", "OpenSSL 1.1.1w  11 Sep 2023 (static)")
    assert runpy.run_path(tls_tickets.__file__)["_control"] is None
