"""Real containers, VMs and WireGuard clients on an overlay network; run by `make test-guests`.

All tests share one cluster of `tests.system.applications.lab`, and guests attach to its worker.
"""
