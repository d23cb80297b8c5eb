"""The seccomp filter denies AF_ALG (CVE-2026-31431) and AF_VSOCK, by every route."""

import errno
import signal
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cluster.api.admission.service_warnings import socketcall_warnings
from cluster.model.labels import ServiceSettings
from cluster.model.service import ServiceSpec, TaskSpec
from tests.support.prerequisites import OTHER_USERS, X86_CALLS, requires
from tests.unit.runtime.harness import Harness

pytestmark = pytest.mark.promise("seccomp")
OPEN_SOCKETS = """
import ctypes, socket, sys
from cluster.linux import syscalls
from cluster.runtime.seccomp import LIBRARY, compile_filter
number = ctypes.CDLL(LIBRARY).seccomp_syscall_resolve_name(sys.argv[1].encode())
libc = ctypes.CDLL(None, use_errno=True)
pair = ctypes.create_string_buffer(8)
syscalls.set_no_new_privileges()
syscalls.load_seccomp_filter(compile_filter(()))
for family in map(int, sys.argv[2:]):
    result = libc.syscall(*map(ctypes.c_long, (number, family, socket.SOCK_SEQPACKET, 0)), pair)
    print(ctypes.get_errno() if result < 0 else 0)
"""
AF_ALG, AF_VSOCK = 38, 40
PROBE = r"""
static int arguments[4], pair[2];

static void report(int result) {
    int error = result < 0 ? -result : 0;
    char text[] = {'0' + error / 10, '0' + error % 10, ' '};
    __asm__ volatile("syscall" : "=a"(result) : "a"(1), "D"(1), "S"(text), "d"(3)
                     : "rcx", "r11", "memory");
}

static void call32(int number, long first, long second) {
    __asm__ volatile("int $0x80" : "+a"(number) : "b"(first), "c"(second), "d"(0), "S"(pair)
                     : "r8", "r9", "r10", "r11", "memory");
    report(number);
}

void _start(void) {
    static const int families[] = {1, 38, 40};
    for (int i = 0; i < 3; i++) {
        arguments[0] = families[i], arguments[1] = 5, arguments[3] = (long)pair;
        call32(359, families[i], 5);              /* socket */
        call32(359, 1L << 32 | families[i], 5);
        call32(360, families[i], 5);              /* socketpair */
        call32(102, 1, (long)arguments);          /* socketcall(SYS_SOCKET) */
        call32(102, 1L << 32 | 1, (long)arguments);
        call32(102, 8, (long)arguments);          /* socketcall(SYS_SOCKETPAIR) */
    }
    call32(425, 1, 0);                            /* io_uring_setup */
    __asm__ volatile("syscall" : : "a"(0x40000000 | 41), "D"(40), "S"(1), "d"(0)); /* x32 socket */
    __asm__ volatile("syscall" : : "a"(60), "D"(0));
}
"""
"""A 64-bit program that prints the errno of each 32-bit call, and then makes an x32 call."""


@pytest.mark.parametrize("call", ["socket", "socketpair"])
def test_socket_family_is_denied_when_high_bits_are_set(call: str) -> None:
    families = (socket.AF_UNIX, AF_ALG, AF_VSOCK, 1 << 32 | AF_ALG, 1 << 32 | AF_VSOCK)
    command = [sys.executable, "-c", OPEN_SOCKETS, call, *map(str, families)]
    output = subprocess.check_output(command, cwd=Path(__file__).parents[3])
    assert list(map(int, output.split())) == [0, *[errno.EPERM] * 4]


@pytest.fixture(scope="module")
def probe(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("probe") / "probe"
    options = ["-static", "-nostdlib", "-no-pie", "-fno-stack-protector", "-xc"]
    subprocess.run(["cc", *options, "-o", path, "-"], input=PROBE.encode(), check=True)
    path.chmod(0o755)
    return path


@requires(OTHER_USERS, X86_CALLS)
@pytest.mark.parametrize("kind", ["container", "directory"])
@pytest.mark.parametrize("is_allowed", [False, True])
async def test_socketcall_is_denied_unless_the_service_allows_it(
    harness: Harness, probe: Path, kind: str, *, is_allowed: bool
) -> None:
    (harness.root / "probe").hardlink_to(probe)
    script = "/probe 2>/dev/null; echo status $?"
    fields: dict[str, Any] = {"allows_socketcall": is_allowed}
    task = await harness.start(kind, **fields)
    for output in (await harness.run(kind, script, **fields), await harness.execute(task, script)):
        assert output.endswith(f"status {128 + signal.SIGSYS}\n")
        errors = list(map(int, output.split()[:19]))
        unix, alg, vsock = errors[:6], errors[6:12], errors[12:18]
        assert unix == [0] * 3 + [0 if is_allowed else errno.EPERM] * 3
        assert alg[:3] == vsock[:3] == [errno.EPERM] * 3
        assert is_allowed or alg[3:] == vsock[3:] == [errno.EPERM] * 3
        assert errors[18] == errno.EPERM


def test_deployment_warns_only_if_the_service_allows_socketcall() -> None:
    spec = ServiceSpec("web", TaskSpec("nginx"))
    assert not socketcall_warnings(spec)
    (warning,) = socketcall_warnings(
        replace(spec, settings=ServiceSettings(allows_socketcall=True))
    )
    assert "AF_VSOCK" in warning
