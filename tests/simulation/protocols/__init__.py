"""Simulations of single protocols: gossip, Raft and the control loops."""
