---
# Location of the output of `make package`: a directory on the control node, or an HTTPS URL.
hivewire_packages: ""
hivewire_version: 0.7.0
# These hosts join as managers, all others as workers. The first creates the cluster.
hivewire_manager_hosts: "{{ groups['hivewire_managers'] | default([]) }}"
# IP address or interface to advertise. Required on hosts with several addresses.
hivewire_advertise_addr: ""
# Additional arguments for `hivewire swarm init`, such as [--no-encrypt].
hivewire_init_options: []
# Set to false to join a host even if `hivewire doctor` would report problems.
hivewire_doctor: true
