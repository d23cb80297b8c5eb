"""The components that run while a node is a cluster member."""
