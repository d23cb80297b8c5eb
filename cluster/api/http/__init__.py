"""HTTP support for all routes: requests, errors, filters, streaming and forwarding.

Modules:
    access: Decides what a caller may do: everything, or only read.
    errors: Errors -> HTTP status and Docker's words (pure).
    filters: The `filters` query parameter (pure).
    forwarding: Workers ask a manager for what only managers know: services, tasks, nodes and so on.
    lookup: Finding an object by id, name or id prefix, as Docker's clients name them (pure).
    node_client: One HTTP exchange with the API of another node, over a connection that the managers
        made.
    patterns: Regular expressions of clients, as far as people use them in filters (pure).
    request: One request and its answer: bodies, queries, and who may ask.
    streaming: Streams an answer piece by piece until it ends or the client has gone.
"""
