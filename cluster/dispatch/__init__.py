"""Port 2377: joining, certificates, and the sessions between nodes and managers.

A node keeps one session (a WebSocket over mutual TLS) with any one manager. Down it come the
cluster's facts and the node's assignment, whole and then as differences; up go heartbeats and the
statuses of tasks. Managers tell the leader which nodes they see, and each other the logs they can
reach. The same port carries Raft, told apart by ALPN.

Modules:
    admission: Lets nodes join, renews their certificates, and stores what they register.
    assignments: Computes each node's assignment, and the differences that a session sends (pure).
    channel: A two-way stream of messages, and WebSockets as one.
    client: The node's side of a session: keeps one with any manager, whatever happens to managers.
    client_session: One session, from the node's side: registers, then exchanges messages until it
        ends.
    cluster_info: Differences of the cluster's facts: a session tells what changed, not the list of
        nodes (pure).
    connections: Counts the connections to port 2377 for each peer: nobody can use up the others'
        places.
    directory: Maintains the directory of each network's services, and splits it into messages
        (pure).
    handlers: The HTTP endpoints of port 2377: a table of who may call what.
    http_client: Sends one HTTP request, or opens a WebSocket, to a manager, and sorts its errors.
    inbox: Assembles the pages of an assignment on the node (pure).
    join: The joining node's side of a join.
    legacy_logs: Responds to log requests from managers of 0.2.0 during a rolling upgrade.
    listener: The TLS server of port 2377, shared by HTTP and Raft: the peer says which by ALPN.
    manager_client: A node's requests to managers outside its session: certificates, Raft
        membership, logs.
    messages: Messages of a session, and their wire form: msgpack arrays of [tag, message] (pure).
    outbox: Holds the latest status of each task until a manager has committed it.
    requests: Bodies of the HTTP endpoints of port 2377, and their codec: msgpack maps (pure).
    reverse_tunnel: Connects a manager to the API of any node, although nodes open no port for that.
    sessions: The manager's side of node sessions: assignments out, heartbeats and task statuses in.
    splice: Carries the bytes of a unix stream socket over a channel, in both directions.
"""
