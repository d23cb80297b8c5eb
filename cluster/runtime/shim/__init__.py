"""The shim: the process that supervises one task and outlives the daemon.

The daemon starts one `zygote`, which forks a shim (`main`) for each task. The shim starts the task
as a container (`bundle`) or as a process in its own namespaces (`isolation`).

Minimal imports: every module that is imported here adds to the memory of every task, and the
zygote runs without site-packages. This package may therefore import only `cluster.linux` and small
modules of the standard library. It uses `os.path` instead of `pathlib`, plain classes instead of
`dataclasses`, and `marshal` instead of `json`. An import contract in pyproject.toml enforces this.
All imports are at module level, because the zygote disables code loading before it forks.

Compatibility: shims of the previous release keep running after an upgrade. The files in a task's
directory, the console protocol and the `main.KILL_ALL` signal must not change incompatibly.
"""
