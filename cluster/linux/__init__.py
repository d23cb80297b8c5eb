"""Linux system calls, and safe handling of untrusted files and directory trees."""
