---
- name: Check kernel, firewall, clock and ports
  ansible.builtin.command: hivewire doctor
  changed_when: false
  when: hivewire_doctor | bool

# All of them: a first manager that was installed anew must join, not create a second cluster.
- name: Ask the other managers whether a cluster exists
  ansible.builtin.shell: "hivewire info --format json || ! test -e /var/lib/hivewire/node.json"
  delegate_to: "{{ item }}"
  loop: "{{ hivewire_manager_hosts | reject('eq', inventory_hostname) | list }}"
  register: hivewire_asked
  changed_when: false

- name: Use their answers
  vars:
    hivewire_answers: "{{ hivewire_asked.results | default([]) | selectattr('stdout') | list }}"
    hivewire_members: >-
      {{ hivewire_answers | rejectattr('stdout', 'search', '"LocalNodeState": "inactive"') | list }}
    hivewire_serving: >-
      {{ hivewire_members | selectattr('stdout', 'search', '"ControlAvailable": true') | map(attribute='item') | list }}
    hivewire_is_first: "{{ hivewire_members | length == 0 and inventory_hostname == hivewire_manager_hosts[0] }}"
  block:
    - name: Create the cluster
      # Its output has the join token.
      ansible.builtin.shell: >-
        hivewire swarm init --advertise-addr={{ hivewire_advertise_addr | quote }}
        {{ hivewire_init_options | map('quote') | join(' ') }} >/dev/null
      changed_when: true
      when: hivewire_is_first | bool

    - name: Join the cluster
      when: not hivewire_is_first | bool
      block:
        - name: Check that a manager serves
          ansible.builtin.assert:
            that: hivewire_serving | length > 0
            fail_msg: No manager serves. Run site.yml for {{ hivewire_manager_hosts[0] }} first, or unlock the managers.
            quiet: true

        - name: Read the join token and the manager's address
          ansible.builtin.command: hivewire swarm join-token {{ 'manager' if inventory_hostname in hivewire_manager_hosts else 'worker' }}
          delegate_to: "{{ hivewire_serving[0] | default(inventory_hostname) }}"
          register: hivewire_invitation
          changed_when: false
          no_log: true

        - name: Join with the token
          ansible.builtin.command:
            cmd: >-
              hivewire swarm join --token - --advertise-addr={{ hivewire_advertise_addr | quote }}
              {{ hivewire_invitation.stdout.split() | last | quote }}
            stdin: "{{ hivewire_invitation.stdout | regex_search('SWMTKN-[-0-9a-z]+') }}"
          register: hivewire_joined
          changed_when: true
          failed_when: false
          no_log: true

        - name: Check that it has joined
          ansible.builtin.assert:
            that: hivewire_joined.rc == 0
            fail_msg: "{{ hivewire_joined.stderr }}"
            quiet: true
