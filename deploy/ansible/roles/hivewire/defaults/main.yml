---
# Where the packages of `make package` are: a directory of the control machine, or an https URL.
hivewire_packages: ""
hivewire_version: 0.3.0
# These hosts join as managers, all others as workers. The first creates the cluster.
hivewire_manager_hosts: "{{ groups['hivewire_managers'] | default([]) }}"
# An IP address or an interface; needed where a machine has several.
hivewire_advertise_addr: ""
# More arguments of `hivewire swarm init`, such as [--encrypt].
hivewire_init_options: []
# false: a machine joins although `hivewire doctor` finds trouble with it.
hivewire_doctor: true
