"""Cluster orchestration: decides which tasks run, on which nodes, and with which addresses.

This package owns the domain model and connects the other two top-level packages. It configures
`dataplane` from the replicated store and from `gossip`, which do not depend on each other.

Where each subpackage mainly runs:

- In a client, which reaches the cluster only through the Engine API: `cli`, `stack`, `compose`,
  `terminal`, `client`, `swarm_import`, `local` and `plugins`. `cli` also starts the daemon.
- In every node's daemon: `node`, `agent`, `api`, `dispatch`, `ca` and `endpoint_records`. The last
  four have a part that only managers run.
- In every node's daemon, in place of the Docker Engine: `runtime`, `images`, `volumes` and
  `api.engine`. The shims of `runtime` are processes of their own, which outlive the daemon.
- In a manager's daemon: `consensus`, `store`, `state`, `control` and `acme`. Only the leader runs
  the control loops. Workers reuse some pure code, for example to find problems.
- Everywhere: `model`, `aio` and `linux`.

`docs/architecture.md` has the layers, and a reading path.
"""
