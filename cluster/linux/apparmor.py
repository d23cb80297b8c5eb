"""Moves a process into the AppArmor profile of tasks, and reads the profile of a process.

`cluster.runtime.supervision.apparmor_profile` defines and loads the profile. Call these functions
before entering a task's root: a task could redirect a write to its own /proc (CVE-2019-16884).

Source: aa_change_profile(2), proc_pid_attr(5).
"""
# ruff: noqa: PTH123

PROFILE = "hivewire-default"


def enter() -> None:
    """Confine this single-threaded process and all its future children, for good.

    Raises:
        OSError: If the profile is not loaded.
    """
    try:
        with open("/proc/self/attr/apparmor/current", "wb", 0) as file:
            file.write(f"changeprofile {PROFILE}".encode())
    except OSError as error:
        raise OSError(error.errno, error.strerror, f"AppArmor profile {PROFILE}") from error


def profile_of(pid: int) -> str:
    """Return a process's profile, `unconfined`, or "" if it has exited or AppArmor is disabled."""
    try:
        with open(f"/proc/{pid}/attr/apparmor/current", "rb", 0) as file:
            label = file.read()
    except OSError:
        return ""
    return label.partition(b" (")[0].strip().decode(errors="replace")
