# A Kubernetes of one node, for tests. docker/scripts/kubernetes-node builds and starts it, and mounts Kubernetes' programs.

# The first container of each Pod, which holds its namespaces.
FROM debian:bookworm-slim AS pause
ENTRYPOINT ["sleep", "infinity"]

FROM debian:bookworm-slim
RUN apt-get update -q \
 && apt-get install -q -y --no-install-recommends containerd runc containernetworking-plugins iptables iproute2 openssl procps tini \
 && apt-get clean && rm -rf /var/lib/apt/lists/*
# containerd's overlays cannot lie on that of this container.
VOLUME ["/var/lib/containerd", "/var/lib/kubelet", "/var/lib/volumes", "/var/log"]
ENV KUBECONFIG=/etc/kubernetes/super-admin.conf
ENTRYPOINT ["/usr/bin/tini", "--", "/hathi/docker/kubernetes-node/start"]
