apiVersion: v2
name: kube-journal
description: An etcd endpoint, served by stateless adapters on a replicated journal
version: 0.1.0
appVersion: 0.1.0
# For the sleep before a stop, and the sidecar of the canary.
kubeVersion: ">=1.30.0-0"
