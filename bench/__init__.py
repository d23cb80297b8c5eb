"""Benchmarks of hivewire, most of them compared with a peer program in the same run.

Run them with `make bench [NAME=...]`. Each module describes its method and limitations, and
`docs/reference/performance.md` shows the results of the newest release.

A benchmark compares within one run, because a budget in milliseconds or megabytes measures the host
as much as the code. Peers are the programs that a Swarm user would run, such as Traefik and Caddy,
and the fastest known ones: HAProxy and plain DNAT. Idle cost and the client's start have no such
peer. They must not get worse, so they are compared with an earlier release from the Git history.
Benchmarks run on the package's version of Python, and each result names its interpreter.
"""
