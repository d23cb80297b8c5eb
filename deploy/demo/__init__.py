"""The demo that `make demo` runs. It is not part of the wheel; tests and benchmarks reuse it.

Modules:
    api: Shortcuts for the Engine API requests that the demo, the tests and the benchmarks make.
    probe: The demo's other service: looks a service up by name and calls it, and prints what it
        saw.
    registry: A registry for tests: answers every image name and tag on loopback, without internet.
    steps: `make demo`: a real local cluster, real traffic, and plain words on what it proved.
    traffic: Sends HTTP requests to the published ports of a local cluster. All calls block.
"""
