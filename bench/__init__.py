"""Benchmarks: ratios against a peer in the same run, on the machine that is at hand.

`python -m bench [NAME]`; the last lines of each are `ratio NAME R` or `value NAME V`. What the
numbers are not is said in each module. Peers come from Debian and are installed where that may be.

Modules:
    churn: Memory of a manager and a worker while services, networks, secrets and tasks come and go.
    cli: Wall time of `hivewire service ls`, from the start of the process to its exit.
    commits: Committed writes per second beside etcd, in the same run on the same disk.
    containers: What a container costs beside a plain process: its start, a health check, memory and
        disk.
    convergence: How long until all nodes have one change, beside Docker's NetworkDB (virtual time).
    detection: One of thirty processes is killed with SIGKILL: how long until the others say so,
        beside serf.
    detection_virtual: How long until all know of a death, beside memberlist (virtual time).
    failover: Time from a power cut to the last failed new connection: five daemons with default
        timers.
    gossip_idle: Packets, hops and repairs of gossip (virtual time).
    gossip_share: What gossip costs an idle daemon: processor time and memory of bare gossip
        processes.
    growth: What one change costs the leader of a small, a middle and a large cluster.
    growth_reads: What it costs to read a growing cluster: a snapshot, the list of tasks, one node's
        plan.
    https: TLS ended by a node's edge beside HAProxy, which does the same in HTTP mode.
    idle: Memory and CPU usage of an idle node.
    ingress: Throughput of a published port beside HAProxy in TCP mode in the same place.
    joins: Sixty-one nodes are told of each other at one instant: how long until all know all,
        beside serf.
    lifeguard: False alarms of our SWIM mode and of Lifeguard while some members are slow (virtual
        time).
    orchestration: How long 10 and 30 replicas on an overlay take from the request until all run, in
        seconds.
    overlay: Throughput through an overlay network beside a VXLAN made by hand between the same
        namespaces.
    reporting: Benchmark output, the results file, and the table and chart that are generated from
        it.
    simulator: The simulator's own speed: idle clusters of objects, and what building one takes.
    support: Test environments, load generators and peer programs that the benchmarks share.
    two_hosts: Throughput between two real hosts: bare link, overlay network, encrypted overlay
        network.
    ui: What the live page costs the node that serves it, and how soon Chromium shows a change.
    vip: New connections per second to a virtual IP beside direct ones to a replica.
    wireguard: Throughput of two speakers beside two processes of wireguard-go, whichever version is
        in PATH.
"""
