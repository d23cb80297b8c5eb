"""HTTP support for all routes: requests, errors, filters, streaming and forwarding."""
