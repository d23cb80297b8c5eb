"""Errors of certificates; importing this loads no cryptography."""

from __future__ import annotations


class CertificateError(Exception):
    """A certificate, key or request that must not be used; the text says why."""


class CertificateExpiredError(CertificateError):
    """Everything but its time is right."""
