"""Compares what containers see under `hivewire stack deploy` and under Docker Compose.

Process 1 of each container answers questions through a FIFO in a mounted directory. `docker
inspect` would show the request instead of its effect, and `docker exec` a process with other
signals, streams and variables. A container counts as staying down once another has restarted twice.

The record is that of one Docker Engine, so a question must not depend on its version or on the
host, as default ulimits do. The comparison has one node, and covers no published port or reboot.
"""
