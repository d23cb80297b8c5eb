---
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ hivewire_packages }}/{{ hivewire_file }}"
    dest: /var/cache/apt/archives/{{ hivewire_file }}
    mode: "0644"
  when: hivewire_packages is not match('https://')

- name: Download the package
  ansible.builtin.get_url:
    url: "{{ hivewire_packages }}/{{ hivewire_file | urlencode }}"
    dest: /var/cache/apt/archives/{{ hivewire_file }}
    mode: "0644"
  when: hivewire_packages is match('https://')

# The apt module fails without a reachable mirror, and ignores the Recommends of a local deb file.
- name: Install the package
  ansible.builtin.shell: |
    set -e
    apt-get -q update || true
    had_haproxy=$(command -v haproxy || true)
    apt-get -q -y -o DPkg::Lock::Timeout=300 -o DPkg::Options::=--force-confold \
      install --no-remove ./{{ hivewire_file | quote }}
    # The daemon runs its own HAProxy, so the unit that Debian enables would only use memory.
    [ -n "$had_haproxy" ] || systemctl disable -q --now haproxy || true
    rm -f {{ hivewire_file | quote }}
  args:
    chdir: /var/cache/apt/archives
  environment:
    DEBIAN_FRONTEND: noninteractive
    NEEDRESTART_SUSPEND: "1"
  changed_when: true
