"""Chooses the proxy for a request (pure).

Source: Go's `httpproxy` package, which Docker uses. Python's rules have no CIDR ranges.
"""

import ipaddress
from collections.abc import Iterable, Mapping


def proxy_for(proxies: Mapping[str, str], scheme: str, host: str, port: int) -> str | None:
    """Return the URL of the proxy for a server, or None to connect directly.

    Args:
        proxies: See `Settings.proxies`.
        host: A lowercase name, or an IP address without brackets.
    """
    proxy = proxies.get(scheme)
    exceptions = ["localhost", "127.0.0.0/8", "::1", *proxies.get("no", "").lower().split(",")]
    if not proxy or _is_listed(filter(None, map(str.strip, exceptions)), host, port):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


def _is_listed(entries: Iterable[str], host: str, port: int) -> bool:
    """Return whether NO_PROXY lists a server. `example.com` includes its subdomains."""
    for entry in entries:
        is_ipv6 = entry.count(":") > 1 and not entry.startswith("[")
        name = entry if is_ipv6 else entry.removesuffix(f":{port}").strip("[]")
        try:
            if ipaddress.ip_address(host) in ipaddress.ip_network(name, strict=False):
                return True
        except ValueError:
            if name in ("*", host) or host.endswith(f".{name.lstrip('*.')}"):
                return True
    return False
