"""Test environments, load generators and peer programs that the benchmarks share.

Modules:
    certificates: Creates the CA and the node certificates of a benchmark cluster.
    commit_node: One manager of the `commits` benchmark: real Raft and state behind a minimal HTTP
        server.
    gossip_fleet: Runs many real gossip processes on loopback, each with its own sockets,
        certificate and key.
    gossip_scenarios: Scenarios that measure simulated gossip clusters in virtual time.
    growth_cluster: A large simulated cluster in one process: a real leader and sessions, with fake
        agents.
    lab: A test network of two nodes and an external client, each in its own network namespace.
    loadgen: A closed-loop HTTP/1.1 load generator with keep-alive and minimal overhead.
    parallel: Runs independent simulations in parallel on all CPU cores.
    peers: Runs the programs that benchmarks compare against. `deploy/setup` installs them.
    processes: Finds a local node's processes and reads their memory and CPU usage from proc(5).
    serf: Runs Serf agents on loopback and controls them with Serf's RPC protocol (msgpack over
        TCP).
    web: Runs nginx as the backend and wrk as the client of the HTTP benchmarks.
"""
