"""The simulator's scenarios, on real clusters."""
