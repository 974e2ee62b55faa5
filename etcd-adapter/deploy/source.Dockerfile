# The image `etcd` from source, for systems on which `make image` does not run: macOS, Windows, and Linux on arm64.
# UNTESTED: no container engine has built this file. Run this at the top of the repository:
#
#   docker build --file etcd-adapter/deploy/source.Dockerfile --tag localhost/etcd:3.7.5-0.1.0 .
#
# STOCK is an image with etcd, etcdctl and etcdutl of your cluster's minor version. kubeadm reads the tag as etcd's
# version, so the tag must begin with that version. The programs get Debian's RocksDB and OpenSSL, which are older than
# those of a release, so this image is for trials.
ARG STOCK=gcr.io/etcd-development/etcd:v3.7.5

FROM $STOCK AS stock

FROM docker.io/library/rust:1-bookworm AS build
WORKDIR /source
COPY . .
# `make release` installs libclang and RocksDB with apt-get. jemalloc does not start on a kernel with larger pages than
# it was built for, and some kernels for arm64 have pages of 64 KiB.
RUN if [ "$(uname -m)" = aarch64 ]; then export JEMALLOC_SYS_WITH_LG_PAGE=16; fi && make release

# The same Debian as above, because the programs use its glibc, libstdc++ and OpenSSL. RocksDB is linked statically.
FROM docker.io/library/debian:bookworm-slim
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates libssl3 libstdc++6 && \
    rm -rf /var/lib/apt/lists/*
# The same layout as the target `etcd` of the Dockerfile beside this file, and also as root.
COPY --from=stock /usr/local/bin/etcdctl /usr/local/bin/etcdutl /usr/local/bin/
COPY --from=stock /usr/local/bin/etcd /usr/local/bin/etcd.stock
COPY --from=build /source/target/release/journal-server /source/target/release/journal \
    /source/target/release/etcd-adapter /usr/local/bin/
COPY etcd-adapter/deploy/journal-kubeadm /usr/local/bin/
RUN ln -s etcd-adapter /usr/local/bin/etcd
COPY LICENSE /usr/share/doc/kube-journal/
CMD ["etcd"]
