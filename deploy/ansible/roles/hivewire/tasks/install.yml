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

# cloud-init and unattended-upgrades hold apt's locks in a server's first minutes. The apt module
# would fail without a reachable mirror.
- name: Update the package lists, and wait for other package managers
  ansible.builtin.command: apt-get -q update  # noqa: command-instead-of-module
  environment:
    LC_ALL: C.UTF-8
  register: hivewire_apt
  until: "'Could not get lock' not in hivewire_apt.stderr"
  retries: 300
  delay: 3
  changed_when: false
  # A host without a mirror may already have all dependencies.
  failed_when: >-
    hivewire_apt.rc != 0 and
    hivewire_apt.stderr is not search("Failed to fetch|Release file for|(The r|R)epository '")

# The apt module fails without a reachable mirror, and ignores the Recommends of a local deb file.
- name: Install the package, and wait for other package managers
  ansible.builtin.shell: |
    set -e
    had_haproxy=$(command -v haproxy || true)
    apt-get -q -y -o DPkg::Options::=--force-confold \
      install --no-remove --install-recommends ./{{ hivewire_file | quote }}
    # The daemon runs its own HAProxy, so the unit that Debian enables would only use memory.
    [ -n "$had_haproxy" ] || systemctl disable -q --now haproxy || true
    rm -f {{ hivewire_file | quote }}
  args:
    chdir: /var/cache/apt/archives
  environment:
    DEBIAN_FRONTEND: noninteractive
    LC_ALL: C.UTF-8
    NEEDRESTART_SUSPEND: "1"
  register: hivewire_apt
  until: "'Could not get lock' not in hivewire_apt.stderr"
  retries: 300
  delay: 3
  changed_when: true
