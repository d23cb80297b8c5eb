#cloud-config
# Installs hivewire on a Debian or Ubuntu host at first boot, and joins a cluster.
# Set the four variables at the top of the script. The log is /var/log/cloud-init-output.log.
#
# Allow 2377/tcp, 7946/tcp, 7946/udp and 7947/udp between the nodes.
#
# An instance's user data stays readable there, so this file takes a token that expires:
#   hivewire swarm join-token --quiet --expires 1h worker
write_files:
  - path: /root/hivewire-join
    permissions: "0700"
    content: |
      #!/bin/sh
      packages=https://packages.example.com/hivewire  # URL of the output of `make package`
      version=0.7.0
      manager=manager.example.com:2377
      token=SWMTKN-1-REPLACE-ME

      set -eu
      export NEEDRESTART_SUSPEND=1  # it would restart the host's other services
      # apt-daily and unattended-upgrades hold apt's locks in a server's first minutes.
      apt_get() {
        for _ in $(seq 180); do
          output=$(LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive apt-get -q -y \
            -o DPkg::Options::=--force-confold "$@" 2>&1) && echo "$output" && return
          echo "$output" | grep 'Could not get lock' || break
          echo 'waiting for another package manager'
          sleep 5
        done
        echo "$output"
        return 1
      }
      # A host without a mirror may already have all dependencies.
      apt_get update || echo "$output" | grep -Eq "Failed to fetch|Release file for|epository '"
      command -v curl || apt_get install ca-certificates curl
      file=/var/cache/apt/archives/hivewire.deb
      curl --fail --silent --show-error --location --proto =https --retry 5 --output $file \
        "$packages/hivewire_${version}_$(dpkg --print-architecture).deb"
      apt_get install --install-recommends $file
      rm -f $file
      hivewire doctor
      # Retry while the manager boots. echo is a shell builtin, so ps does not show the token.
      for _ in $(seq 30); do
        echo "$token" | hivewire swarm join --token - "$manager" && exec rm "$0"
        sleep 10
      done
      exit 1
runcmd:
  - [/root/hivewire-join]
