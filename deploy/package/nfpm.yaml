# What the packages are called and need; `build` makes what is in them, below $ROOT.
name: hivewire
arch: $ARCH
version: $VERSION+py$PYTHON
version_schema: none
section: admin
maintainer: The hivewire authors
description: |
  Docker Swarm's service networks without the Docker Engine
  Managers agree on what should run; every node starts it and gives it a name, a
  virtual address and a port on all nodes. The docker command drives it.
license: Apache-2.0
contents:
  - {src: $ROOT, dst: /, type: tree, expand: true}
  - {src: $ZSH, dst: /usr/share/zsh/vendor-completions/_hivewire, packager: deb, expand: true}
  - {src: $ZSH, dst: /usr/share/zsh/site-functions/_hivewire, packager: rpm, expand: true}
scripts:
  postinstall: deploy/package/after-install
  preremove: deploy/package/before-remove
  postremove: deploy/package/after-remove
overrides:
  deb:
    depends: ["python3 (>= $PYTHON)", "python3 (<< $PYTHON_NEXT)", libnftables1, libseccomp2, iproute2, util-linux]
    recommends: [ca-certificates, crun, skopeo, tini, uidmap, passt]
  rpm:
    depends: ["python(abi) = $PYTHON", libnftables.so.1()(64bit), libseccomp.so.2()(64bit), iproute, util-linux]
    recommends: [ca-certificates, crun, skopeo, passt]
