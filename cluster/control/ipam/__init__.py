"""IP address management: subnets, addresses, VNIs and published ports (pure)."""
