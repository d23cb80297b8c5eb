"""Parses the options of the logging drivers `journald` and `syslog` (pure).

Source: Docker's manual, "Journald logging driver", "Syslog logging driver" and "Customize log
driver output".
"""

import re
from collections.abc import Mapping
from contextlib import suppress

from cluster.model.errors import InvalidArgumentError
from cluster.model.syntax.host_port import split_host_port

FORWARDING_OPTIONS = {
    "journald": ("mode", "tag"),
    "syslog": ("mode", "syslog-address", "syslog-facility", "syslog-format", "tag"),
}
"""The drivers that copy a log to another program, with their supported options."""
TAG_LENGTH_MAX = 200
_FACILITIES = {
    "kern": 0, "user": 1, "mail": 2, "daemon": 3, "auth": 4, "syslog": 5, "lpr": 6, "news": 7,
    "uucp": 8, "cron": 9, "authpriv": 10, "ftp": 11,
    **{f"local{number}": 16 + number for number in range(8)},
    **{str(number): number for number in range(24)},
}  # fmt: skip
_CHOICES = {
    "mode": ("non-blocking",),
    "syslog-facility": tuple(_FACILITIES),
    "syslog-format": ("rfc3164", "rfc5424", "rfc5424micro"),
}
_TAG_FIELD = re.compile(r"\{\{ *\.(ID|FullID|Name|ImageName|DaemonName) *\}\}")
_TAG_TEXT = re.compile(r"[!-z|~]*")
"""Printable ASCII without spaces and braces."""
_SOCKET_PATH = re.compile(r"/[!-~]{1,106}")
_HOST = re.compile(r"[A-Za-z0-9_.:-]{1,253}")


def check_forwarding(driver: str, options: Mapping[str, str]) -> None:
    """Raise `InvalidArgumentError` unless a forwarding driver supports all of these options."""
    for key, value in options.items():
        if key not in FORWARDING_OPTIONS[driver]:
            raise InvalidArgumentError(
                f"log opt '{key}' is not supported for {driver} log driver: expected "
                + ", ".join(FORWARDING_OPTIONS[driver])
            )
        if key in _CHOICES and value not in _CHOICES[key]:
            raise InvalidArgumentError(
                f"invalid log opt {key}: expected {', '.join(_CHOICES[key])}"
            )
    tag = options.get("tag", "")
    if len(tag) > TAG_LENGTH_MAX or not _TAG_TEXT.fullmatch(_TAG_FIELD.sub("", tag)):
        raise InvalidArgumentError(
            f"invalid log opt tag: expected up to {TAG_LENGTH_MAX} ASCII characters "
            "without spaces, which may include {{.ID}}, {{.FullID}}, {{.Name}}, {{.ImageName}} "
            "and {{.DaemonName}}"
        )
    syslog_receiver(options)


def syslog_receiver(options: Mapping[str, str]) -> tuple[str, str, int]:
    """Return `syslog-address` as (transport, host, port), or as (transport, path, 0).

    Raises:
        InvalidArgumentError: If the address is malformed, or its transport is not supported.
    """
    address = options.get("syslog-address") or "unixgram:///dev/log"
    transport, _, rest = address.partition("://")
    if transport in ("unix", "unixgram") and _SOCKET_PATH.fullmatch(rest):
        return transport, rest, 0
    with suppress(ValueError):
        host, port = split_host_port(rest, default_port=514)
        if transport in ("tcp", "udp") and _HOST.fullmatch(host):
            return transport, host, port
    raise InvalidArgumentError(
        "invalid log opt syslog-address: expected udp://HOST[:PORT], "
        "tcp://HOST[:PORT], unixgram:///PATH or unix:///PATH"
    )


def syslog_facility(options: Mapping[str, str]) -> int:
    """Return the number of the facility in validated options (RFC 5424, 6.2.1)."""
    return _FACILITIES[options.get("syslog-facility", "daemon")]


def log_tag(options: Mapping[str, str], fields: Mapping[str, str]) -> str:
    """Return the option `tag` as one word, with its placeholders replaced by `fields`."""
    tag = _TAG_FIELD.sub(lambda found: fields[found[1]], options.get("tag") or "{{.ID}}")
    return re.sub(r"[^!-~]", "_", tag)[:TAG_LENGTH_MAX]
