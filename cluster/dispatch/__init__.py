"""The control port (2377): joins, certificate renewal, and sessions between nodes and managers.

Each node keeps one session, a WebSocket over mutual TLS, with any one manager. The manager sends
the cluster info and the node's assignment, first in full and then as differences. The node sends
heartbeats and task statuses. Managers report node liveness to the leader, and reach a node's API
through a reverse tunnel. Raft shares the port and is selected by ALPN.

Modules:
    admission: Admits joining nodes, renews their certificates, and checks their membership.
    assignments: Computes each node's assignment, and the differences that a session sends (pure).
    channel: A bidirectional message stream, and its WebSocket implementation.
    client: Keeps a node connected to a manager, and fails over to another when the session is lost.
    client_session: The node's side of one session: the handshake, heartbeats, statuses and
        assignments.
    cluster_info: Computes and applies differences between two versions of the cluster info (pure).
    connections: Limits connections to the control port per peer, so that no peer can lock out the
        others.
    directory: Maintains the directory of each network's services, and splits it into messages
        (pure).
    handlers: The HTTP endpoints of the control port, and their access rules.
    http_client: Sends HTTP requests and opens WebSockets to a manager's control port.
    https_info: Computes the HTTPS routes and the ACME challenges that managers send to every node
        (pure).
    inbox: Reassembles a node's assignment from the pages that a manager sends (pure).
    join: The joining node's side of the join protocol.
    legacy_logs: Responds to log requests from managers of 0.2.0 during a rolling upgrade.
    listener: The TLS server of the control port, which selects HTTP or Raft by ALPN.
    manager_client: The client for a manager's control port: sessions, tunnels, renewals and other
        requests.
    messages: The messages of a node session, encoded as msgpack arrays of [tag, message] (pure).
    outbox: Holds the latest status of each task until a manager has committed it.
    requests: The paths and msgpack bodies of the control port's HTTP endpoints (pure).
    reverse_tunnel: Connects a manager to the API of any node, without requiring an open port on the
        node.
    sessions: The manager's side of node sessions: assignments out, heartbeats and task statuses in.
    splice: Forwards the bytes of a Unix stream socket over a channel, in both directions.
"""
