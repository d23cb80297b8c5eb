"""Compares the tasks' seccomp rules with the profile that the distribution installs with skopeo.

Both are evaluated for each system call, with no capability and with each single one. A listed
difference need not exist, because the profile's version depends on the distribution.
"""

import json
import operator
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from cluster.model.syntax.capability_names import NAMES
from cluster.runtime.seccomp import oci_profile
from tests.support.prerequisites import INSTALL, Prerequisite, requires

pytestmark = pytest.mark.promise("seccomp")

type Json = dict[str, Any]
PROFILE = Path("/usr/share/containers/seccomp.json")
ALWAYS, NEVER = "always", "never"
STRICTER = [
    (
        "SYS_ADMIN",
        "A new user namespace would give any task the capability, so Docker requires it too.",
        """clone(namespace) clone3 fsconfig fsmount fsopen fspick mount mount_setattr move_mount
        open_tree quotactl_fd setns umount umount2 unshare""",
    ),
    ("SYS_ADMIN SYSLOG", "The kernel's log belongs to the host.", "syslog"),
    ("SYS_BOOT", "It fails without the capability anyway.", "reboot"),
    ("SYS_PTRACE", "Docker requires the capability.", "kcmp pidfd_getfd process_madvise"),
    (
        "SYS_NICE",
        "A NUMA policy affects other tasks, so Docker requires the capability.",
        "get_mempolicy mbind set_mempolicy set_mempolicy_home_node",
    ),
    (NEVER, "Keyrings have no namespaces.", "keyctl"),
    (NEVER, "Docker denies it too.", "pivot_root"),
    (NEVER, "Seccomp cannot read its arguments. A service label allows it.", "socketcall"),
    (
        NEVER,
        "AF_ALG and AF_VSOCK reach beyond the task, and later families are unreviewed.",
        "socket(38) socket(40) socket(later) socketpair(38) socketpair(40) socketpair(later)",
    ),
    (
        NEVER,
        "Obsolete, or only on MIPS. Docker denies them too.",
        "query_module readdir sigaction signal sigpending sigsuspend syscall timerfd",
    ),
]
"""When we allow the calls, why the profile allows them in more cases, and their names."""
LOOSER = [
    (
        ALWAYS,
        "Newer than some versions of the profile. Docker allows them.",
        """cachestat fchmodat2 futex_requeue futex_wait futex_waitv futex_wake getxattrat
        listmount listxattrat map_shadow_stack mseal removexattrat riscv_flush_icache
        riscv_hwprobe setxattrat statmount uretprobe""",
    ),
    (
        ALWAYS,
        "Docker allows them, so images use them, and they need no privilege.",
        "io_pgetevents io_pgetevents_time64 swapcontext vmsplice",
    ),
    (
        ALWAYS,
        "The kernel rejects audit messages without CAP_AUDIT_WRITE. Docker relies on that too.",
        "socket(audit)",
    ),
    ("SYS_ADMIN BPF", "Docker accepts the narrower capability too.", "bpf"),
    ("SYS_ADMIN PERFMON", "Docker accepts either capability.", "perf_event_open"),
    (
        "SYS_ADMIN",
        "Newer than some versions of the profile. Docker allows it with the capability.",
        "quotactl_fd",
    ),
    (
        "SYS_NICE",
        "Newer than some versions of the profile. Docker allows it with the capability.",
        "set_mempolicy_home_node",
    ),
]
"""When we allow the calls, why the profile allows them in fewer cases, and their names."""

AF_NETLINK, NETLINK_AUDIT, AF_MAX = 16, 9, 46
OPERATORS: dict[str, Callable[[int, int], bool]] = {
    "EQ": operator.eq, "NE": operator.ne, "LT": operator.lt,
    "LE": operator.le, "GT": operator.gt, "GE": operator.ge,
}  # fmt: skip


def holds(condition: Json, arguments: dict[int, int]) -> bool:
    value, name = arguments.get(condition["index"], 0), condition["op"].removeprefix("SCMP_CMP_")
    if name == "MASKED_EQ":
        return bool(value & condition["value"] == condition.get("valueTwo", 0))
    return OPERATORS[name](value, condition["value"])


def rules_by_name(profile: Json, capability: str) -> dict[str, list[Json]]:
    """Return the rules that apply to a task with at most one capability, on any CPU."""
    assert profile["defaultAction"] == "SCMP_ACT_ERRNO"
    found: dict[str, list[Json]] = {}
    for rule in profile["syscalls"]:
        included, excluded = (rule.get(it, {}).get("caps", []) for it in ("includes", "excludes"))
        if set(included) <= {capability} and capability not in excluded:
            for name in rule["names"]:
                found.setdefault(name, []).append(rule)
    return found


def allows(rules: list[Json], arguments: dict[int, int]) -> bool:
    """Return the verdict of the first rule that matches."""
    matching = (it for it in rules if all(holds(c, arguments) for c in it.get("args") or ()))
    return next((it["action"] for it in matching), "") in ("SCMP_ACT_ALLOW", "SCMP_ACT_LOG")


def cases(name: str, rules: list[Json]) -> Iterator[tuple[str, dict[int, int]]]:
    """Yield names and arguments for calls on both sides of each condition of `rules`."""
    values: dict[int, set[int]] = {}
    for condition in (it for rule in rules for it in rule.get("args") or ()):
        value = condition["value"]
        bits = (1 << it for it in range(64) if value >> it & 1)
        values.setdefault(condition["index"], {0}).update((value, value + 1, max(0, value - 1)))
        values[condition["index"]].update(bits)
    for combination in product(*values.values()):
        arguments = dict(zip(values, combination, strict=True))
        first = arguments.get(0, 0)
        if name == "socket" and (first, arguments.get(2)) == (AF_NETLINK, NETLINK_AUDIT):
            yield "socket(audit)", arguments
        elif name in ("socket", "socketpair"):
            yield f"{name}({first if first < AF_MAX else 'later'})", arguments
        elif name == "clone" and any(it & 0x7E020000 for it in combination):
            yield "clone(namespace)", arguments
        else:
            yield f"{name}{combination or ''}", arguments


def unlisted_differences(profile: Json) -> set[str]:
    capabilities = ("", *NAMES)
    ours = {it: rules_by_name(oci_profile([it]), it) for it in capabilities}
    theirs = {it: rules_by_name(profile, it) for it in capabilities}
    found: set[str] = set()
    for name in {name for side in (ours, theirs) for rules in side.values() for name in rules}:
        rules = [rule for side in (ours, theirs) for rule in side[""].get(name, [])]
        for case, arguments in cases(name, rules):
            we, they = (
                {it for it in capabilities if allows(side[it].get(name, []), arguments)}
                for side in (ours, theirs)
            )
            when = {ALWAYS} if "" in we else {it.removeprefix("CAP_") for it in we} or {NEVER}
            for kind, table, extra in (
                ("stricter", STRICTER, they - we),
                ("looser", LOOSER, we - they),
            ):
                if extra and not any(
                    case in names.split() and when == set(listed.split())
                    for listed, _, names in table
                ):
                    found.add(f"{kind}: {case}, which we allow: {' '.join(sorted(when))}")
    return found


@requires(Prerequisite(str(PROFILE), INSTALL, PROFILE.exists))
def test_every_difference_from_the_distributions_profile_has_a_reason() -> None:
    assert unlisted_differences(json.loads(PROFILE.read_text())) == set()


def test_comparison_finds_calls_capabilities_and_arguments() -> None:
    profile: Json = oci_profile([])
    allow, deny = {"action": "SCMP_ACT_ALLOW"}, {"action": "SCMP_ACT_ERRNO"}
    profile["syscalls"][:0] = [
        {"names": ["swapon"], **allow},
        {"names": ["read"], **deny, "excludes": {"caps": ["CAP_KILL"]}},
        {"names": ["kill"], **deny, "args": [{"index": 1, "op": "SCMP_CMP_EQ", "value": 9}]},
    ]
    assert unlisted_differences(profile) >= {
        "stricter: swapon, which we allow: never",
        "looser: read, which we allow: always",
        "looser: kill(9,), which we allow: always",
    }
