# Package definition for "make dist". scripts/dist sets the variables.
name: flotilla
arch: ${ARCH}
platform: linux
version: ${VERSION}
section: database
priority: optional
maintainer: The Flotilla authors
homepage: https://github.com/flotilla-kv/flotilla
license: Apache-2.0
description: |
  Sharded, replicated key-value store
  Flotilla divides its keys into ranges, replicates each range with Raft, and
  splits, moves and repairs ranges automatically.
rpm:
  buildhost: localhost
overrides:
  deb:
    depends: [passwd]
  rpm:
    depends: [shadow-utils]
scripts:
  postinstall: deploy/scripts/postinstall
  preremove: deploy/scripts/preremove
  postremove: deploy/scripts/postremove
contents:
  - { src: "${STAGE}/flotilla", dst: /usr/bin/flotilla, expand: true }
  - { src: "${STAGE}/flotilla-node", dst: /usr/bin/flotilla-node, expand: true }
  - { src: "${STAGE}/flotilla-loadtest", dst: /usr/bin/flotilla-loadtest, expand: true }
  - src: ${STAGE}/flotilla-node.service
    dst: /usr/lib/systemd/system/flotilla-node.service
    expand: true
  # rpm keeps edited settings silently. dpkg stops to ask whenever the packaged file has changed too,
  # so the deb has only templates, from which scripts/postinstall creates the missing files.
  - { src: "${STAGE}/*.env", dst: /usr/share/flotilla/, expand: true }
  - { src: "${STAGE}/store-key.conf", dst: /usr/share/flotilla/store-key.conf, expand: true }
  - { dst: /etc/flotilla, type: dir, file_info: { mode: 0755 } }
  # Readable only by root, because it may contain a join token.
  - src: ${STAGE}/node.env
    dst: /etc/flotilla/node.env
    type: config|noreplace
    packager: rpm
    expand: true
    file_info: { mode: 0600 }
  - src: ${STAGE}/flotilla-backup.service
    dst: /usr/lib/systemd/system/flotilla-backup.service
    expand: true
  # Readable only by root, because it may contain the credentials of an object store.
  - src: ${STAGE}/backup.env
    dst: /etc/flotilla/backup.env
    type: config|noreplace
    packager: rpm
    expand: true
    file_info: { mode: 0600 }
  - src: ${STAGE}/flotilla-standby.service
    dst: /usr/lib/systemd/system/flotilla-standby.service
    expand: true
  - src: ${STAGE}/standby.env
    dst: /etc/flotilla/standby.env
    type: config|noreplace
    packager: rpm
    expand: true
    file_info: { mode: 0600 }
  # Globs rather than trees, so that the package does not own these shared directories.
  - { src: "${STAGE}/man/man1/*", dst: /usr/share/man/man1/, expand: true }
  - { src: "${STAGE}/completions/bash/*", dst: /usr/share/bash-completion/completions/, expand: true }
  - { src: "${STAGE}/completions/fish/*", dst: /usr/share/fish/vendor_completions.d/, expand: true }
  - { src: "${STAGE}/completions/zsh/*", dst: /usr/share/zsh/vendor-completions/, packager: deb, expand: true }
  - { src: "${STAGE}/completions/zsh/*", dst: /usr/share/zsh/site-functions/, packager: rpm, expand: true }
  - { src: "${STAGE}/LICENSE", dst: /usr/share/doc/flotilla/copyright, expand: true }
  - { src: "${STAGE}/THIRD-PARTY-NOTICES", dst: /usr/share/licenses/flotilla/THIRD-PARTY-NOTICES, expand: true }
  - { src: "${STAGE}/docs/", dst: /usr/share/doc/flotilla/, type: tree, expand: true }
