"""Benchmarks of hivewire, most of them compared with a peer program in the same run.

Run them with `make bench [NAME=...]`. Each module describes its method and limitations, and
`docs/reference/benchmarks.md` shows the latest results.

Modules:
    churn: Memory usage of a manager and a worker while services are repeatedly created and removed.
    cli: Wall time of `hivewire service ls`, from the start of the process to its exit.
    commits: Committed Raft writes per second, compared with etcd on the same disk.
    containers: Start time, health check time, memory usage and disk usage of a container.
    convergence: Simulated time for a change to reach all nodes, compared with Docker's NetworkDB.
    detection: Time to detect that one of 30 gossip processes was killed, compared with Serf.
    detection_virtual: Simulated time until all nodes detect a failure, compared with memberlist.
    failover: Time from a power cut to the last failed new connection, with five daemons and default
        timers.
    floating: Time for which a floating address is unreachable after its holder fails, against
        keepalived.
    gossip_idle: Simulated idle traffic, hop counts and repair times of gossip.
    gossip_share: CPU and memory usage of gossip alone, without the rest of an idle daemon.
    growth: Cost of one change on the leader of a simulated cluster of 100, 300 and 1,000 nodes.
    growth_reads: CPU time to restore a snapshot, list tasks and compute a plan in large simulated
        clusters.
    guest: Throughput of a guest, compared with a task.
    http_routing: HTTP routing through the HTTPS proxy and HAProxy, compared with HAProxy alone with
        TLS.
    https: Performance of the HTTPS proxy, compared with HAProxy in HTTP mode and the previous
        release.
    idle: Memory and CPU usage of an idle node.
    image_transfer: Speed at which a node gets an image from another node, against a pull from a
        registry on the LAN.
    ingress: Throughput and connection rate of a published port, compared with HAProxy in TCP mode.
    ipv6: Throughput and connection rate over IPv6, compared with IPv4 on the same dual-stack
        network.
    joins: Time for 61 gossip processes that join simultaneously to discover each other, compared
        with Serf.
    lifeguard: Simulated false failure reports while some members are slow, with and without
        Lifeguard.
    orchestration: Time to start 10 and 30 replicas on an overlay network, from the request until
        all are running.
    overlay: Throughput of an overlay network, compared with a manually configured VXLAN device.
    policy: Cost of anti-spoofing, and of an access policy with 1,000 callers.
    reporting: Benchmark output, the results file, and the table and chart that are generated from
        it.
    simulator: Speed, startup time and memory usage of the gossip simulator with idle clusters.
    support: Test environments, load generators and peer programs that the benchmarks share.
    two_hosts: Throughput of the bare link, an overlay network and an encrypted one between two real
        hosts.
    ui: CPU usage of the dashboard on the serving node, and the delay until Chromium shows a change.
    vip: Rate of new connections to a VIP, compared with direct connections to a replica.
    wireguard: Throughput of the userspace WireGuard sidecar, compared with the wireguard-go on
        PATH.
"""
