"""The demo that `make demo` runs. It is not part of the wheel; tests and benchmarks reuse it.

Modules:
    api: Shortcuts for the Engine API requests that the demo, the tests and the benchmarks make.
    probe: Demo task that resolves a service name, calls the service, and prints the results.
    registry: Test registry on loopback that serves an image for any name and tag, without internet
        access.
    steps: The steps of the demo, run against a real local cluster with real traffic.
    traffic: Sends HTTP requests to the published ports of a local cluster. All calls block.
"""
