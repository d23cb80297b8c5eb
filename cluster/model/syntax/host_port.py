"""Joins and splits `host:port` strings, in which an IPv6 address has brackets (pure).

Source: RFC 3986 section 3.2.2.
"""

PORT_MAX = 65535


def host_port(host: str, port: int | str) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_host_port(text: str, default_port: int | None = None) -> tuple[str, int]:
    """Parse `host:port` or `[IPV6]:port` into (host without brackets, port).

    The host is not validated, and may be empty.

    Args:
        text: The string to parse.
        default_port: If given, `text` may omit the port, and then also the brackets.

    Raises:
        ValueError: If the port is missing or out of range, or the brackets are misplaced.
    """
    is_bare_ipv6 = text.count(":") > 1 and "[" not in text and "]" not in text
    if default_port is not None:
        if is_bare_ipv6:
            return text, default_port
        if ":" not in text or text.endswith("]"):
            text = f"{text}:{default_port}"
    host, colon, digits = text.rpartition(":")
    is_number = digits.isascii() and digits.isdecimal() and len(digits) <= len(str(PORT_MAX))
    if not (colon and is_number and 0 < int(digits) <= PORT_MAX):
        raise ValueError(f"{digits!r} is not a port")
    if host.startswith("[") and host.endswith("]") and ":" in host:
        return host[1:-1], int(digits)
    if any(character in host for character in "[:]"):
        raise ValueError("expected brackets around an IPv6 address only, as in [2001:db8::1]:2377")
    return host, int(digits)
