# Package metadata for nfpm. The builder prepares the contents in $ROOT, and sets the variables.
name: hivewire
arch: $ARCH
version: $VERSION
version_schema: none
section: admin
maintainer: The hivewire authors
description: |
  Docker Swarm's service networks without the Docker Engine
  A container orchestrator with service discovery, virtual IPs and a routing
  mesh. It implements the Docker Engine API, so the docker CLI works with it.
license: Apache-2.0
disable_globbing: true  # the builder's directory may have brackets in its name
contents:
  - {src: $ROOT, dst: /, type: tree, expand: true}
  - {src: $ZSH, dst: /usr/share/zsh/vendor-completions/_hivewire, packager: deb, expand: true}
  - {src: $ZSH, dst: /usr/share/zsh/site-functions/_hivewire, packager: rpm, expand: true}
  - {src: deploy/package/hivewire-cni, dst: /usr/lib/cni/hivewire, packager: deb, file_info: {mode: 0755}}
  - {src: deploy/package/hivewire-cni, dst: /usr/libexec/cni/hivewire, packager: rpm, file_info: {mode: 0755}}
  - {src: deploy/package/hivewire-netavark, dst: /usr/libexec/netavark/hivewire, file_info: {mode: 0755}}
  - {src: deploy/package/needrestart.conf, dst: /etc/needrestart/conf.d/hivewire.conf, type: config, packager: deb, file_info: {mode: 0644}}
  # The bundled OpenSSL trusts the host's CA certificates. Without a mode, nfpm would copy the
  # mode and the type of the link's target on the building computer.
  - {src: /etc/ssl/certs, dst: /usr/lib/hivewire/python/ssl/certs, type: symlink, file_info: {mode: 0777}}
  - {src: /etc/ssl/certs/ca-certificates.crt, dst: /usr/lib/hivewire/python/ssl/cert.pem, type: symlink, file_info: {mode: 0777}, packager: deb}
  - {src: /etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem, dst: /usr/lib/hivewire/python/ssl/cert.pem, type: symlink, file_info: {mode: 0777}, packager: rpm}
scripts:
  preinstall: deploy/package/before-install
  postinstall: deploy/package/after-install
  preremove: deploy/package/before-remove
  postremove: deploy/package/after-remove
deb:
  compression: zstd
rpm:
  compression: zstd
  buildhost: reproducible  # instead of the name of the host
overrides:
  deb:
    # The version of nftables is Debian 12's, the oldest that is tested.
    # Debian's and Ubuntu's kernels enable AppArmor, so no task would start without apparmor_parser.
    depends: [apparmor, libc6 (>= 2.28), libgcc-s1, libstdc++6, libnftables1 (>= 1.0.6), libseccomp2, iproute2, util-linux]
    recommends: [ca-certificates, crun, haproxy, tini, uidmap, passt]
  rpm:
    depends:
      - libc.so.6(GLIBC_2.28)(64bit)
      - libgcc_s.so.1()(64bit)
      - libstdc++.so.6()(64bit)
      - libnftables.so.1()(64bit)
      - libseccomp.so.2()(64bit)
      - iproute
      - util-linux
    # Only SUSE has the first two. dnf skips a recommended package that does not exist.
    recommends: [apparmor-abstractions, apparmor-parser, ca-certificates, catatonit, crun, haproxy, passt]
