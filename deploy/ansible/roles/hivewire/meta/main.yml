---
galaxy_info:
  role_name: hivewire
  namespace: hivewire
  author: The hivewire authors
  description: Installs or upgrades hivewire, and creates or joins a cluster
  license: Apache-2.0
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
    - name: Ubuntu
