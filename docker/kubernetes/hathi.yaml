# Three nodes of hathi in a namespace of Kubernetes, with their state in ConfigMaps.
#
#   kubectl create namespace main && kubectl -n main apply -f docker/kubernetes/hathi.yaml
#   kubectl -n main get pods -L role --watch
#   kubectl -n main exec main-0 -- hathi ctl list
#
# The image is that of docker/Dockerfile. Change the passwords and the size of the volumes first. A test
# applies this file to a real API server (dry run) and runs the backend with exactly this Role.

apiVersion: v1
kind: Secret
metadata:
  name: main
  labels: {application: patroni, cluster-name: main}
stringData:
  superuser-password: change-me-super
  replication-password: change-me-repl
  rewind-password: change-me-rewind
  restapi-password: change-me-rest
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: main
  labels: {application: patroni, cluster-name: main}
---
# Exactly the rights that hathi needs. Its log names a missing one.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: main
  labels: {application: patroni, cluster-name: main}
rules:
# The cluster's state. With use_endpoints: the same on endpoints, and create on services.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [create, get, list, patch, watch]
# The members' Pods, with their labels and records.
- apiGroups: [""]
  resources: [pods]
  verbs: [list, patch, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: main
  labels: {application: patroni, cluster-name: main}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: main
subjects:
- kind: ServiceAccount
  name: main
---
# The common configuration of all nodes; the rest comes from their environment, below.
apiVersion: v1
kind: ConfigMap
metadata:
  name: main-file
  # Without the cluster's labels, because it is not part of the cluster's state.
data:
  main.yml: |
    scope: main
    kubernetes:
      labels:
        application: patroni
    restapi:
      listen: 0.0.0.0:8008
    bootstrap:
      dcs:
        ttl: 30
        loop_wait: 10
        retry_timeout: 10
        maximum_lag_on_failover: 1048576
        # An acknowledged commit is on two nodes, so the loss of the primary costs no row.
        synchronous_mode: true
        postgresql:
          use_pg_rewind: true
          use_slots: true
          parameters:
            max_connections: 100
            max_wal_senders: 10
            max_replication_slots: 10
      initdb:
      - encoding: UTF8
      - locale: C.UTF-8
      - data-checksums
    postgresql:
      listen: 0.0.0.0:5432
      data_dir: /var/lib/postgresql/data
      pgpass: /var/lib/postgresql/pgpass
      parameters:
        unix_socket_directories: /var/run/postgresql
      pg_hba:
      - local all all peer
      - host replication replicator all scram-sha-256
      - host all all all scram-sha-256
---
# Writes: the Pod that owns the leader lock.
apiVersion: v1
kind: Service
metadata:
  name: main
  labels: {application: patroni, cluster-name: main}
spec:
  selector: {application: patroni, cluster-name: main, role: primary}
  ports:
  - {name: postgresql, port: 5432, targetPort: postgresql}
---
# Reads: the replicas.
apiVersion: v1
kind: Service
metadata:
  name: main-replicas
  labels: {application: patroni, cluster-name: main}
spec:
  selector: {application: patroni, cluster-name: main, role: replica}
  ports:
  - {name: postgresql, port: 5432, targetPort: postgresql}
---
# Names for the Pods: main-0.main-pods.
apiVersion: v1
kind: Service
metadata:
  name: main-pods
  labels: {application: patroni, cluster-name: main}
spec:
  clusterIP: None
  # The nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {application: patroni, cluster-name: main}
  ports:
  - {name: postgresql, port: 5432, targetPort: postgresql}
  - {name: rest, port: 8008, targetPort: rest}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: main
  labels: {application: patroni, cluster-name: main}
spec:
  replicas: 3
  serviceName: main-pods
  # Pods start without waiting for each other: the first may be down when the others are needed.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {application: patroni, cluster-name: main}
  template:
    metadata:
      labels: {application: patroni, cluster-name: main}
    spec:
      serviceAccountName: main
      # The time for a switchover and the stop of PostgreSQL.
      terminationGracePeriodSeconds: 120
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {application: patroni, cluster-name: main}
      containers:
      - name: hathi
        image: hathi:local
        args: [/etc/hathi/main.yml]
        ports:
        - {name: postgresql, containerPort: 5432}
        - {name: rest, containerPort: 8008}
        env:
        - name: PATRONI_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - name: PATRONI_KUBERNETES_NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        - name: PATRONI_KUBERNETES_POD_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        - name: PATRONI_RESTAPI_CONNECT_ADDRESS
          value: $(PATRONI_KUBERNETES_POD_IP):8008
        - name: PATRONI_POSTGRESQL_CONNECT_ADDRESS
          value: $(PATRONI_KUBERNETES_POD_IP):5432
        - name: PATRONI_RESTAPI_USERNAME
          value: hathi
        - name: PATRONI_RESTAPI_PASSWORD
          valueFrom: {secretKeyRef: {name: main, key: restapi-password}}
        - name: PATRONI_SUPERUSER_USERNAME
          value: postgres
        - name: PATRONI_SUPERUSER_PASSWORD
          valueFrom: {secretKeyRef: {name: main, key: superuser-password}}
        - name: PATRONI_REPLICATION_USERNAME
          value: replicator
        - name: PATRONI_REPLICATION_PASSWORD
          valueFrom: {secretKeyRef: {name: main, key: replication-password}}
        - name: PATRONI_REWIND_USERNAME
          value: rewind_user
        - name: PATRONI_REWIND_PASSWORD
          valueFrom: {secretKeyRef: {name: main, key: rewind-password}}
        # Alive: the HA loop makes progress, whatever the state and the role of PostgreSQL. An outage of
        # the API server does not restart a Pod.
        livenessProbe:
          httpGet: {path: /liveness, port: rest}
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 6
          initialDelaySeconds: 10
        # Ready: this member is the leader, or a standby that lags little.
        readinessProbe:
          httpGet: {path: /readiness, port: rest}
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 3
        resources:
          requests: {cpu: 100m, memory: 256Mi}
          limits: {memory: 1Gi}
        securityContext:
          allowPrivilegeEscalation: false
          capabilities: {drop: [ALL]}
        volumeMounts:
        - {name: data, mountPath: /var/lib/postgresql}
        - {name: file, mountPath: /etc/hathi, readOnly: true}
        - {name: run, mountPath: /var/run/postgresql}
        - {name: shm, mountPath: /dev/shm}
      volumes:
      - name: file
        configMap: {name: main-file}
      - name: run
        emptyDir: {medium: Memory}
      - name: shm
        emptyDir: {medium: Memory}
  volumeClaimTemplates:
  - metadata:
      name: data
      labels: {application: patroni, cluster-name: main}
    spec:
      accessModes: [ReadWriteOnce]
      resources:
        requests: {storage: 10Gi}
