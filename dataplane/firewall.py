"""Describes the ports that the input rules of a host's firewall deny (pure).

This only serves to advise the operator. The kernel decides about each connection by itself.
"""

from dataclasses import dataclass
from enum import StrEnum

from dataplane.port_ranges import format_range


class Admitted(StrEnum):
    """The clients that may still connect to a port which is denied to an unknown client."""

    NOBODY = "nobody"
    TRUSTED = "trusted"
    """Those that may use nearly all ports, as after `ufw allow from 10.0.0.0/24`."""
    LISTED = "listed"
    """Those that a rule allows for this port. The operator has thus decided who may use it."""


@dataclass(frozen=True, slots=True)
class DeniedPorts:
    """Ports of one IP version and protocol that a firewall denies to an unknown client."""

    firewall: str
    """`ufw`, `firewalld`, a program such as `iptables-nft`, or `nft/FAMILY/TABLE/CHAIN`."""
    version: int
    protocol: str
    admitted: Admitted
    ranges: tuple[tuple[int, int], ...]
    """The first and the last port of each range."""

    def contains(self, protocol: str, port: int, count: int = 1) -> bool:
        """Return whether one of the `count` ports that start at `port` is among these."""
        overlaps = any(a < port + count and port <= b for a, b in self.ranges)
        return protocol == self.protocol and overlaps

    def opening_command(self, port: int, count: int = 1) -> str:
        """Return the shell command that allows all clients of `count` ports from `port` on."""
        dashed = format_range(port, count)
        with_colon = dashed.replace("-", ":")
        name = f"{dashed}/{self.protocol}"
        match self.firewall.split("/"):
            case ["ufw"]:
                return f"sudo ufw allow {with_colon}/{self.protocol}"
            case ["firewalld"]:
                return (
                    f"sudo firewall-cmd --permanent --add-port={name} && sudo firewall-cmd --reload"
                )
            case ["nft", *chain]:
                rule = f"{self.protocol} dport {dashed} accept"
                return f"sudo nft insert rule {' '.join(chain)} {rule}"
            case _:
                rule = f"-p {self.protocol} --dport {with_colon} -j ACCEPT"
                return f"sudo {self.firewall} -I INPUT {rule}"
