"""Tests of the API client with responses that a manager forwards from an untrusted worker."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from cluster.client.api import Client
from cluster.client.errors import CliError


@pytest.mark.parametrize("body", [b"<html>", b"\xff", b"[" * 100_000], ids=len)
def test_malformed_response_is_an_error_that_commands_can_skip(
    monkeypatch: pytest.MonkeyPatch, body: bytes
) -> None:
    monkeypatch.setattr(Client, "request", Mock(return_value=body))
    with pytest.raises(CliError, match="invalid response to GET /volumes"):
        Client("unix:///unused").get("/volumes")
