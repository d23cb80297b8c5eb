"""The interfaces through which the API reaches its node.

Each handler depends only on the interfaces that it uses. `cluster.node.node.Node` implements
all of them.

Invariants: no method blocks the event loop. Every failure that a user can cause or observe is
raised as an error from `cluster.model.errors`, whose message is shown to the user.
"""
