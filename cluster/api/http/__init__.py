"""HTTP support for all routes: requests, errors, filters, streaming and forwarding.

Modules:
    access: Role-based authorization of API requests: admin or read-only.
    errors: Maps errors to HTTP status codes and Docker-compatible messages (pure).
    filters: Parses and evaluates the `filters` query parameter (pure).
    forwarding: Forwards a worker's read requests for cluster objects to a manager.
    lookup: Resolves an ID, name or ID prefix to an object, as Docker does (pure).
    node_api: A manager's client for the JSON routes of another node's API.
    node_client: An HTTP client for a single request from a manager to another node's API.
    patterns: Regular expressions in API filters, matched with RE2 (pure).
    request: Helpers for route handlers: bodies, query parameters, responses and preconditions.
    streaming: Helpers for streaming responses and for detecting client disconnects.
"""
