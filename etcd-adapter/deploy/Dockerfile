# The images of a release, on a base of your choice. The context is an unpacked release archive, which has this file:
#
#   docker build --build-arg BASE=debian:stable-slim --target journal .
#   docker build --build-arg BASE=debian:stable-slim --build-arg STOCK=registry.k8s.io/etcd:3.7.3-0 --target etcd .
#
# The base needs glibc 2.28 or newer, /tmp, and CA certificates if the archiver uses object storage. `make dist` builds
# from this file too, on a base that has nothing else.
ARG BASE
ARG STOCK=scratch

FROM $BASE AS journal
COPY bin/ /usr/local/bin/
COPY LICENSE NOTICES sbom.cdx.json /usr/share/doc/kube-journal/
ENV PATH=/usr/local/bin:/usr/bin:/bin
# The package's user `journal`.
USER 60740:60740
LABEL org.opencontainers.image.title="kube-journal" \
      org.opencontainers.image.description="A replicated journal, and an etcd for Kubernetes that runs on it" \
      org.opencontainers.image.licenses="Apache-2.0"
# A node, which takes its settings from variables. For an adapter, give the command etcd-adapter.
CMD ["journal-server"]

FROM $STOCK AS stock

# What kubeadm takes as etcd. It runs as root, because etcd's data and keys belong to root there.
FROM journal AS etcd
COPY --from=stock /usr/local/bin/etcdctl /usr/local/bin/etcdutl /usr/local/bin/
COPY --from=stock /usr/local/bin/etcd /usr/local/bin/etcd.stock
COPY drop-in/ /usr/local/bin/
USER 0:0
LABEL org.opencontainers.image.title="kube-journal as etcd" \
      org.opencontainers.image.description="Takes the place of an etcd member, and keeps its data in a journal"
CMD ["etcd"]
