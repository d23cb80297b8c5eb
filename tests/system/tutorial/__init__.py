"""From source code to HTTPS: SSH access and builds, with real programs on separate hosts."""
