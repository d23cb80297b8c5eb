"""The control port (2377): joins, certificate renewal, and sessions between nodes and managers.

Each node keeps one session, a WebSocket over mutual TLS, with any one manager. The manager sends
the cluster info and the node's assignment, first in full and then as differences. The node sends
heartbeats and task statuses. Managers report node liveness to the leader, and reach a node's API
through a reverse tunnel. Raft shares the port and is selected by ALPN.
"""
