"""Test environments, load generators and peer programs that the benchmarks share.

Modules:
    certificates: Certificates of a made-up cluster, one directory for each node.
    commit_node: One manager of the commits benchmark: real consensus, real state, a bare HTTP
        front.
    gossip_fleet: Many gossip processes on loopback, each a real one with its own sockets,
        certificate and key.
    gossip_scenarios: What gossip among many simulated nodes is measured by, in virtual time.
    growth_cluster: A leader of many nodes in one process: its real loops and sessions, and agents
        that only obey.
    lab: Two nodes and a client in namespaces of their own, their data planes driven by plans.
    loadgen: Closed-loop HTTP/1.1 clients on kept-alive connections, lean enough not to be what is
        measured.
    parallel: Simulations by the dozen, over all cores.
    peers: Runs the programs that benchmarks compare against. `deploy/setup` installs them.
    processes: Finds a local node's processes and reads their memory and CPU usage from proc(5).
    serf: Agents of Debian's serf on loopback, asked over their own RPC protocol (msgpack over TCP).
    web: nginx as the server behind every path that is compared, and wrk as the client.
"""
