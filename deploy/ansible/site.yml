---
# ansible-playbook -i inventory.yml site.yml
- name: Create or upgrade a hivewire cluster
  hosts: hivewire_managers:hivewire_workers
  become: true
  gather_facts: false
  # Process one host at a time and stop at the first failure, so that an upgrade keeps the quorum.
  serial: 1
  roles:
    - hivewire
