# The .deb and the .rpm. `pack` runs nfpm in an unpacked release archive, and sets the variables.
name: kube-journal
version: ${VERSION}
arch: ${ARCHITECTURE}
section: database
maintainer: The kube-journal authors
homepage: ${REPOSITORY}
license: Apache-2.0
description: |-
  replicated journal, and an etcd for Kubernetes that runs on it
  The programs journal-server, journal and etcd-adapter, with systemd units,
  and /usr/lib/kube-journal/etcd, which takes the place of an etcd member.
  Installing or upgrading the package starts and restarts nothing.
overrides:
  deb:
    depends: ["libc6 (>= ${GLIBC})", systemd]
  rpm:
    depends: ["glibc >= ${GLIBC}", systemd]
rpm:
  buildhost: localhost
scripts:
  postinstall: ../after-install
  preremove: ../before-removal
contents:
  - {src: bin/*, dst: /usr/bin/}
  # Not in PATH, and not where a package of stock etcd has a file.
  - {src: ../../bin/etcd-adapter, dst: /usr/lib/kube-journal/etcd, type: symlink}
  - {src: drop-in/journal-kubeadm, dst: /usr/lib/kube-journal/}
  - {src: deploy/*.service, dst: /usr/lib/systemd/system/}
  - {src: deploy/store.mount, dst: '/usr/lib/systemd/system/run-etcd\x2dadapter.mount'}
  # Mounted at each boot, because a static pod needs it too.
  - src: '../run-etcd\x2dadapter.mount'
    dst: '/usr/lib/systemd/system/local-fs.target.wants/run-etcd\x2dadapter.mount'
    type: symlink
  - {src: deploy/store-events.mount, dst: '/usr/lib/systemd/system/run-etcd\x2dadapter\x2devents.mount'}
  - {src: deploy/store-leases.mount, dst: '/usr/lib/systemd/system/run-etcd\x2dadapter\x2dleases.mount'}
  - {src: deploy/store-pods.mount, dst: '/usr/lib/systemd/system/run-etcd\x2dadapter\x2dpods.mount'}
  - {src: deploy/journal.sysusers, dst: /usr/lib/sysusers.d/journal.conf}
  - {src: deploy/journal.tmpfiles, dst: /usr/lib/tmpfiles.d/journal.conf}
  - {src: deploy/journal.toml, dst: /etc/journal/journal.toml, type: config|noreplace}
  - {dst: /etc/etcd-adapter, type: dir}
  - {dst: /etc/etcd-archiver, type: dir}
  - {src: completions/bash/*, dst: /usr/share/bash-completion/completions/}
  - {src: completions/fish/*, dst: /usr/share/fish/vendor_completions.d/}
  - {src: completions/zsh/*, dst: /usr/share/zsh/vendor-completions/, packager: deb}
  - {src: completions/zsh/*, dst: /usr/share/zsh/site-functions/, packager: rpm}
  - {src: ../packaged/man1/*, dst: /usr/share/man/man1/}
  - {src: ../packaged/lintian-overrides, dst: /usr/share/lintian/overrides/kube-journal, packager: deb}
  - {src: ../packaged/changelog.gz, dst: /usr/share/doc/kube-journal/, packager: deb}
  - {src: ../packaged/copyright, dst: /usr/share/doc/kube-journal/, packager: deb}
  - {src: LICENSE, dst: /usr/share/doc/kube-journal/}
  - {src: ./*.md, dst: /usr/share/doc/kube-journal/}
  - {src: docs, dst: /usr/share/doc/kube-journal/docs, type: tree}
  - {src: NOTICES, dst: /usr/share/doc/kube-journal/}
  - {src: sbom.cdx.json, dst: /usr/share/doc/kube-journal/}
  - {src: deploy/journal.example.toml, dst: /usr/share/doc/kube-journal/}
  - {src: deploy/roll-out, dst: /usr/share/kube-journal/}
  - {src: deploy/*.pod.yaml, dst: /usr/share/kube-journal/}
  - {src: deploy/*.alerts.yaml, dst: /usr/share/kube-journal/}
  - {src: deploy/*.dashboard.json, dst: /usr/share/kube-journal/}
