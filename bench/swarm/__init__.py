"""hivewire against Docker Swarm, on one kernel and with the same work.

Each system runs in turn in a QEMU guest whose clock counts instructions (`guest`). Three hosts in
namespaces share its CPU (`lab`). Both systems have their default settings, except that hivewire
encrypts only what Swarm encrypts. The `default_` paths use a second cluster without that exception.
The same `docker` client deploys the same server (`probe.c`). Instruction counts are not times: they
omit cache misses, wires and disks.

Emulation gives every contributor the same result, which neither real hosts nor KVM would. It also
provides IPVS and ESP, which Swarm needs. The systems do not share a guest, because Swarm loads
`br_netfilter`, which would add to hivewire's cost. Wherever Swarm loses no request, neither may
hivewire, and the manual also shows the cells that hivewire loses.

A connection carries one request. Like a connection pool, a client replaces an open connection
without an error if the server closes it between two requests. A slow start takes 3 s. A bulk
receiver has real-time priority, so that the scheduler does not decide how many ACKs it sends.

`ratio overhead PATH X` is what Swarm adds to a request, divided by what hivewire adds, and at most
10. `ratio swarm X` is Swarm's instructions divided by hivewire's, in the worst cell of unencrypted
VIP, mesh, host-mode and outside traffic.

The samples of each system and group are kept in the user's cache, so a part can be repeated alone:

    python -m bench.swarm --system hivewire --group paths
"""

from bench.swarm.comparison import main

__all__ = ["main"]
