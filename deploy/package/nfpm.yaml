# Package metadata for nfpm. The `build` script prepares the contents in $ROOT.
name: hivewire
arch: $ARCH
version: $VERSION+py$PYTHON
version_schema: none
section: admin
maintainer: The hivewire authors
description: |
  Docker Swarm's service networks without the Docker Engine
  A container orchestrator with service discovery, virtual IPs and a routing
  mesh. It implements the Docker Engine API, so the docker CLI works with it.
license: Apache-2.0
contents:
  - {src: $ROOT, dst: /, type: tree, expand: true}
  - {src: $ZSH, dst: /usr/share/zsh/vendor-completions/_hivewire, packager: deb, expand: true}
  - {src: $ZSH, dst: /usr/share/zsh/site-functions/_hivewire, packager: rpm, expand: true}
  - {src: deploy/package/hivewire-cni, dst: /usr/lib/cni/hivewire, packager: deb, file_info: {mode: 0755}}
  - {src: deploy/package/hivewire-cni, dst: /usr/libexec/cni/hivewire, packager: rpm, file_info: {mode: 0755}}
  - {src: deploy/package/hivewire-netavark, dst: /usr/libexec/netavark/hivewire, file_info: {mode: 0755}}
scripts:
  postinstall: deploy/package/after-install
  preremove: deploy/package/before-remove
  postremove: deploy/package/after-remove
rpm:
  buildhost: reproducible  # instead of the name of the host
overrides:
  deb:
    depends: ["python3 (>= $PYTHON)", "python3 (<< $PYTHON_NEXT)", libnftables1, libseccomp2, iproute2, util-linux]
    recommends: [ca-certificates, crun, haproxy, skopeo, tini, uidmap, passt]
  rpm:
    depends: ["python(abi) = $PYTHON", libnftables.so.1()(64bit), libseccomp.so.2()(64bit), iproute, util-linux]
    recommends: [ca-certificates, crun, haproxy, skopeo, passt]
