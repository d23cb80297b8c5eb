"""Detects optional features of this kernel by trying each rule form.

A kernel may refuse a rule in a user namespace that it takes from root, so all of this is asked
where the driver works.
"""

from __future__ import annotations

from pathlib import Path

from dataplane.kernel.rules import ingress_rules
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.kernel.rules.nftables import Nft, NftError

_ALL = KernelFeatures()
_SYSCTLS = Path("/proc/sys/net/netfilter")
_TCP_TIMEOUT = "nf_conntrack_tcp_timeout_"
_NFT_NAMES = {"max_retrans": "retrans", "unacknowledged": "unack"}
"""Those that nft has other names for than sysctl."""


def detect_features(nft: Nft, usable: KernelFeatures = _ALL) -> KernelFeatures:
    """Return what this kernel has of what it may lack; usable: what of that may be used."""
    has_timeouts = usable.has_timeouts and _is_supported(nft, ingress_rules.timeouts_probe())
    timeouts_s = _timeouts()  # there, now that the probe has had the module loaded
    has_timeouts = has_timeouts and _is_supported(nft, ingress_rules.timeouts_probe(timeouts_s))
    return KernelFeatures(
        has_egress_hook=usable.has_egress_hook
        and _is_supported(nft, ingress_rules.EGRESS_HOOK_PROBE),
        has_timeouts=has_timeouts,
        timeouts_s=timeouts_s if has_timeouts else (),
    )


def _timeouts() -> tuple[tuple[str, int], ...]:
    """Return the TCP time-outs of this node's connections, by nft's names of the states."""
    found: dict[str, int] = {}
    for path in _SYSCTLS.glob(f"{_TCP_TIMEOUT}*"):
        state = path.name.removeprefix(_TCP_TIMEOUT)
        found[_NFT_NAMES.get(state, state)] = int(path.read_text())
    return tuple(sorted(found.items()))


def _is_supported(nft: Nft, probe: str) -> bool:
    try:
        nft.run(probe, is_check=True)
    except NftError:
        return False
    return True
