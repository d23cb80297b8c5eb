"""Test registry on loopback that serves an image for any name and tag, without internet access.

`python -m deploy.demo.registry --port 5000 --conf FILE` runs it and writes a registries.conf that
redirects docker.io and other well-known registries to it. The demo and the tests use
`running_registry`. The images are runnable: they are built on demand from the host's static
busybox.
"""
