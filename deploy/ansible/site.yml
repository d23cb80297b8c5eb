---
# ansible-playbook -i inventory.yml site.yml
- name: Make the machines a hivewire cluster, or upgrade it
  hosts: hivewire_managers:hivewire_workers
  become: true
  gather_facts: false
  # One machine at a time, and no further after a failure: an upgrade keeps the managers' quorum.
  serial: 1
  roles:
    - hivewire
