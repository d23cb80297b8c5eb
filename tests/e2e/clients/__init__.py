"""End-to-end tests of clients."""
