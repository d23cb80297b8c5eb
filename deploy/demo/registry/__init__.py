"""A registry for tests: answers every image name and tag on loopback, without internet.

`python -m deploy.demo.registry --port 5000 --conf FILE` serves until it is killed, and writes a
registries.conf that sends docker.io and the other well-known registries there; tests use
`running_registry`. Images are real: the machine's static busybox, made here in a moment.

Modules:
    images: What the test registry's images hold, by name.
    packing: Packs files into an image as registries serve it: layers, configuration, manifest,
        index.
    server: The registry's HTTP interface, as far as it takes to pull.
"""
