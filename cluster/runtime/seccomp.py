"""The allowlist of system calls for tasks, as a compiled seccomp filter and as an OCI profile.

The daemon compiles and caches the filter (`compile_filter`), and each process loads it before it
executes its command (`shim.isolation`). Containers get the same rules from `oci_profile`, which
crun compiles.

Calls that require a capability are denied to tasks that lack it. A task could otherwise gain the
capability in a new user namespace, and reach the code in which most kernel vulnerabilities were
found.

Invariant: calls that are not listed fail with ENOSYS, including those that future kernels add. The
default cannot be EPERM, because libseccomp accepts no rule that repeats the default action, and
only an explicit rule denies socketcall(2).

Source: the default profile of the Docker Engine (moby/profiles, seccomp/default.json);
seccomp_rule_add(3).
"""

from __future__ import annotations

import ctypes
import errno
import platform
from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache

from cluster.runtime.base import TaskRuntimeError
from dataplane.libseccomp import LIBRARY, Operator, Rule, export_filter

ALLOWED = {
    "files": """
        access chdir chmod chown chown32 close close_range copy_file_range creat dup dup2 dup3
        faccessat faccessat2 fadvise64 fadvise64_64 fallocate fchdir fchmod fchmodat fchmodat2
        fchown fchown32 fchownat fcntl fcntl64 fdatasync flock fstat fstat64 fstatat64 fstatfs
        fstatfs64 fsync ftruncate ftruncate64 futimesat getcwd getdents getdents64 ioctl lchown
        lchown32 link linkat _llseek lseek lstat lstat64 mkdir mkdirat mknod mknodat
        name_to_handle_at newfstatat open openat openat2 readahead readlink readlinkat rename
        renameat renameat2 rmdir splice stat stat64 statfs statfs64 statx symlink symlinkat sync
        sync_file_range sync_file_range2 syncfs tee truncate truncate64 umask unlink unlinkat utime
        utimensat utimensat_time64 utimes vmsplice arm_fadvise64_64 arm_sync_file_range
        listmount statmount""",
    "extended attributes": """
        fgetxattr flistxattr fremovexattr fsetxattr getxattr getxattrat lgetxattr listxattr
        listxattrat llistxattr lremovexattr lsetxattr removexattr removexattrat setxattr
        setxattrat""",
    "reading, writing, waiting": """
        epoll_create epoll_create1 epoll_ctl epoll_ctl_old epoll_pwait epoll_pwait2 epoll_wait
        epoll_wait_old eventfd eventfd2 fanotify_mark inotify_add_watch inotify_init inotify_init1
        inotify_rm_watch io_cancel io_destroy io_getevents io_pgetevents io_pgetevents_time64
        io_setup io_submit _newselect pipe pipe2 poll ppoll ppoll_time64 pread64 preadv preadv2
        pselect6 pselect6_time64 pwrite64 pwritev pwritev2 read readv select sendfile sendfile64
        write writev""",
    "sockets": """
        accept accept4 bind connect getpeername getsockname getsockopt listen recv recvfrom recvmmsg
        recvmmsg_time64 recvmsg send sendmmsg sendmsg sendto setsockopt shutdown""",
    "memory": """
        brk cachestat madvise map_shadow_stack membarrier memfd_create memfd_secret mincore mlock
        mlock2 mlockall mmap mmap2 mprotect mremap mseal msync munlock munlockall munmap pkey_alloc
        pkey_free pkey_mprotect remap_file_pages""",
    "processes and threads": """
        arch_prctl breakpoint cacheflush execve execveat exit exit_group fork futex futex_requeue
        futex_time64 futex_wait futex_waitv futex_wake get_robust_list get_thread_area getcpu
        getpgid getpgrp getpid getppid getpriority getrlimit getrusage getsid gettid ioprio_get
        ioprio_set modify_ldt pidfd_open prctl prlimit64 process_mrelease process_vm_readv
        process_vm_writev ptrace restart_syscall riscv_flush_icache riscv_hwprobe rseq
        s390_pci_mmio_read s390_pci_mmio_write s390_runtime_instr sched_get_priority_max
        sched_get_priority_min sched_getaffinity sched_getattr sched_getparam sched_getscheduler
        sched_rr_get_interval sched_rr_get_interval_time64 sched_setaffinity sched_setattr
        sched_setparam sched_setscheduler sched_yield set_robust_list set_thread_area
        set_tid_address set_tls setpgid setpriority setrlimit setsid swapcontext times ugetrlimit
        uretprobe vfork wait4 waitid waitpid""",
    "signals": """
        kill pause pidfd_send_signal rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo
        rt_sigreturn rt_sigsuspend rt_sigtimedwait rt_sigtimedwait_time64 rt_tgsigqueueinfo
        sigaltstack signalfd signalfd4 sigprocmask sigreturn tgkill tkill""",
    "credentials and sandboxing": """
        capget capset getegid getegid32 geteuid geteuid32 getgid getgid32 getgroups getgroups32
        getresgid getresgid32 getresuid getresuid32 getuid getuid32 landlock_add_rule
        landlock_create_ruleset landlock_restrict_self seccomp setfsgid setfsgid32 setfsuid
        setfsuid32 setgid setgid32 setgroups setgroups32 setregid setregid32 setresgid setresgid32
        setresuid setresuid32 setreuid setreuid32 setuid setuid32""",
    "clocks": """
        adjtimex alarm clock_adjtime clock_adjtime64 clock_getres clock_getres_time64 clock_gettime
        clock_gettime64 clock_nanosleep clock_nanosleep_time64 getitimer gettimeofday nanosleep
        setitimer time timer_create timer_delete timer_getoverrun timer_gettime timer_gettime64
        timer_settime timer_settime64 timerfd_create timerfd_gettime timerfd_gettime64
        timerfd_settime timerfd_settime64""",
    "IPC": """
        ipc mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedreceive_time64 mq_timedsend
        mq_timedsend_time64 mq_unlink msgctl msgget msgrcv msgsnd semctl semget semop semtimedop
        semtimedop_time64 shmat shmctl shmdt shmget""",
    "system information": "getrandom sysinfo uname",
}
"""System calls that are allowed with any arguments, grouped by topic."""
BY_CAPABILITY = {
    "CAP_BPF": "bpf",
    "CAP_DAC_READ_SEARCH": "open_by_handle_at",
    "CAP_PERFMON": "perf_event_open",
    "CAP_SYSLOG": "syslog",
    "CAP_SYS_ADMIN": """
        bpf clone clone3 fanotify_init fsconfig fsmount fsopen fspick lookup_dcookie mount
        mount_setattr move_mount open_tree perf_event_open quotactl quotactl_fd setdomainname
        sethostname setns syslog umount umount2 unshare""",
    "CAP_SYS_BOOT": "reboot",
    "CAP_SYS_CHROOT": "chroot",
    "CAP_SYS_MODULE": "delete_module finit_module init_module",
    "CAP_SYS_NICE": "get_mempolicy mbind set_mempolicy set_mempolicy_home_node",
    "CAP_SYS_PACCT": "acct",
    "CAP_SYS_PTRACE": "kcmp pidfd_getfd process_madvise",
    "CAP_SYS_RAWIO": "ioperm iopl",
    "CAP_SYS_TIME": "clock_settime clock_settime64 settimeofday stime",
    "CAP_SYS_TTY_CONFIG": "vhangup",
}
"""Additional system calls that each capability allows."""
_DENIED = """
    add_key io_uring_enter io_uring_register io_uring_setup kexec_file_load kexec_load keyctl
    migrate_pages move_pages pivot_root request_key socketcall swapoff swapon userfaultfd"""
"""System calls that fail with EPERM, as in Docker, like those for which a capability is missing."""

_SECOND_ARCHITECTURES = {"x86_64": 0x40000003, "aarch64": 0x40000028}
"""The 32-bit architecture that each CPU also runs: SCMP_ARCH_X86 and SCMP_ARCH_ARM."""
_OCI_ARCHITECTURES = {
    "x86_64": ("SCMP_ARCH_X86_64", "SCMP_ARCH_X86"),
    "aarch64": ("SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"),
}
_NAMESPACES = 0x7E020000
"""All CLONE_NEW* flags of clone(2)."""
_PERSONALITIES = (0x0, 0x8, 0x20000, 0x20008, 0xFFFFFFFF)
"""Allowed personality(2) values: PER_LINUX and PER_LINUX32, with or without UNAME26, and query."""
_AF_ALG, _AF_VSOCK = 38, 40
"""Denied address families: the kernel's crypto API, and communication with virtual machines."""
_AF_MAX = 46
"""Number of address families in Linux 5.15."""


def missing() -> list[str]:
    """Return an error with installation advice if libseccomp is missing, or else an empty list."""
    try:
        ctypes.CDLL(LIBRARY)
    except OSError:
        packages = "libseccomp2 (Debian, Ubuntu) or libseccomp (Fedora, RHEL)"
        return [f"failed to load {LIBRARY}, which is required to run tasks: install {packages}"]
    return []


@lru_cache(maxsize=16)
def compile_filter(capabilities: Sequence[str], *, allows_socketcall: bool = False) -> bytes:
    """Compile the seccomp filter for a task that has the given capabilities.

    Returns:
        An array of `struct sock_filter`, 8 bytes per instruction.

    Raises:
        TaskRuntimeError: If libseccomp is missing or does not support this CPU architecture.
    """
    if problems := missing():
        raise TaskRuntimeError("; ".join(problems))
    second = _SECOND_ARCHITECTURES.get(platform.machine(), 0)
    try:
        return export_filter(_rules(capabilities, allows_socketcall), errno.ENOSYS, second)
    except OSError as error:
        raise TaskRuntimeError(str(error)) from error


def oci_profile(
    capabilities: Collection[str], *, allows_socketcall: bool = False
) -> dict[str, object]:
    """Return the OCI `linux.seccomp` section for a task with the given `CAP_*` capabilities."""
    syscalls: list[dict[str, object]] = []
    for rule in _rules(capabilities, allows_socketcall):
        entry: dict[str, object] = {"names": list(rule.names), "action": "SCMP_ACT_ALLOW"}
        if rule.errno:
            entry |= {"action": "SCMP_ACT_ERRNO", "errnoRet": rule.errno}
        if rule.conditions:
            entry["args"] = [
                {"index": index, "op": f"SCMP_CMP_{op.name}", "value": first, "valueTwo": second}
                for index, op, first, second in rule.conditions
            ]
        syscalls.append(entry)
    return {
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": errno.ENOSYS,
        # If this is empty, crun uses its native architecture.
        "architectures": list(_OCI_ARCHITECTURES.get(platform.machine(), ())),
        "syscalls": syscalls,
    }


def _rules(capabilities: Collection[str], allows_socketcall: bool) -> Iterator[Rule]:
    allowed = {name for names in ALLOWED.values() for name in names.split()}
    for capability in capabilities:
        allowed.update(BY_CAPABILITY.get(capability, "").split())
    if allows_socketcall:
        allowed.add("socketcall")
    # A filter cannot inspect the flags of clone3, which are in memory. With ENOSYS, the C library
    # falls back to clone.
    denied = set(" ".join((_DENIED, *BY_CAPABILITY.values())).split()) - {"clone", "clone3"}
    # This rule comes first. For 32-bit x86, libseccomp otherwise extends each rule for a socket
    # call to socketcall(2), without its conditions, because the arguments are in memory.
    yield Rule(tuple(sorted(denied - allowed)), errno=errno.EPERM)
    yield Rule(tuple(sorted(allowed)))
    for personality in _PERSONALITIES:
        yield Rule(("personality",), ((0, Operator.EQ, personality, 0),))
    sockets = ("socket", "socketpair")
    yield Rule(sockets, ((0, Operator.LT, _AF_ALG, 0),))
    for family in range(_AF_ALG, _AF_MAX):
        error = errno.EPERM if family in (_AF_ALG, _AF_VSOCK) else 0
        yield Rule(sockets, ((0, Operator.EQ, family, 0),), error)
    # The filter compares 64 bits, but the kernel uses only the low 32.
    yield Rule(sockets, ((0, Operator.GT, _AF_MAX - 1, 0),), errno.EPERM)
    if "clone" not in allowed:
        flags = 1 if platform.machine() == "s390x" else 0
        yield Rule(("clone",), ((flags, Operator.MASKED_EQ, _NAMESPACES, 0),))
        for flag in filter(None, (_NAMESPACES & 1 << bit for bit in range(32))):
            yield Rule(("clone",), ((flags, Operator.MASKED_EQ, flag, flag),), errno.EPERM)
