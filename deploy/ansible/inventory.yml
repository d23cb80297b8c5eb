---
# Example inventory. All variables are described in roles/hivewire/defaults/main.yml.
all:
  vars:
    ansible_user: admin
    # Pipelining is faster, and keeps the join token out of temporary files on the hosts.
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
