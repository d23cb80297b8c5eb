"""Test environments, load generators and peer programs that the benchmarks share."""
