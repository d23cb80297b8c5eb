---
# An example. All variables: roles/hivewire/defaults/main.yml.
all:
  vars:
    ansible_user: admin
    # Faster, and the join token is not written to a temporary file on the machines.
    ansible_pipelining: true
    hivewire_packages: "{{ playbook_dir }}/../../dist"
  children:
    hivewire_managers:
      hosts:
        m[1:3].example.com:
    hivewire_workers:
      hosts:
        w1.example.com:
          hivewire_advertise_addr: eth1
