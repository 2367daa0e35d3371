# The name of the cluster and of its objects. By default it is the name of the release, and in a subchart that name
# followed by the name of the subchart. A new name makes a new, empty cluster.
fullnameOverride: ""

# The number of members, 16 at most. With three, one may fail; with five, any two.
replicas: 3

image:
  # The image that docker/scripts/image builds, in your registry.
  repository: hathi
  tag: pg15
  # During a major upgrade: the tag with the old version of PostgreSQL, whose programs the Pods then have too.
  previousTag: ""
  pullPolicy: IfNotPresent
  # The names of Secrets for the registry.
  pullSecrets: []

# A database and its owner, which are created with the cluster. With an empty name there are none. They cannot be
# changed later.
application:
  database: app
  user: app

# A Secret of yours with the keys superuser-password, replication-password, rewind-password, restapi-password and
# application-password. Without it a Job generates the passwords once. The running Pods follow a change of any Secret.
passwordSecret: ""
# A Secret of yours of the type kubernetes.io/tls, with a certificate authority and its key. Each Pod gets a certificate
# from it. Without it a Job generates an authority. An intermediate one needs its root as ca.crt. Give that root
# to the clients; they and the members then trust all that it has signed.
authoritySecret: ""
# A Secret with a ready-made certificate for PostgreSQL, as cert-manager writes it: tls.crt, tls.key, and the root as ca.crt.
# It needs only the names that your clients use. The members trust its root too.
certificateSecret: ""
# A Secret that is mounted as /etc/pgbackrest. Its key pgbackrest.conf has the credentials for config.backup.repository.
# For the service account's identity on Amazon's EKS, write repo1-s3-key-type=web-id there in place of the two keys, and
# name the role in serviceAccount.annotations.
backupSecret: ""

# Creates the cluster from a backup, as `hathi init --from-backup` does. It needs repository, and purpose (rebuild or copy),
# and takes cluster (the original's name), time, timeline, backupName, acceptGap and tool. An existing cluster ignores it.
fromBackup: {}

# The volume of each member. A larger size enlarges the existing volumes; other changes apply only to new ones.
storage:
  size: 10Gi
  # Empty for the default class.
  className: ""
# The same for a second volume, which holds the WAL. It cannot be added or removed after the installation.
walStorage: {}

resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}

# The user and group of the processes, and the group of the volume. Set it to auto if the platform chooses the user, as
# OpenShift does. It cannot be changed later.
userId: 999

# How the members are placed. even: they share a node only if there are too few. required: never. preferred: the scheduler
# may put all on one.
spread: even
# The label of the nodes that says what is different, for example topology.kubernetes.io/zone.
spreadTopologyKey: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Labels for the Pods and all objects of the chart, except the claims of the volumes.
commonLabels: {}
podLabels: {}
podAnnotations: {}
serviceAccount:
  annotations: {}

# The Services for writes and for reads. Each takes type (ClusterIP, NodePort or LoadBalancer), annotations,
# loadBalancerClass, loadBalancerSourceRanges and externalTrafficPolicy. The certificates have only the names inside
# Kubernetes, so a client outside needs certificateSecret or sslmode=verify-ca. A switchover through a Service takes at
# least kube-proxy's minSyncPeriod.
service: {}
replicaService: {}

# These are added to env, envFrom and volumeMounts of the container with hathi and PostgreSQL, and to the Pod's volumes.
# Helm cannot see the variables of extraEnvFrom, so make sure that none begins with PATRONI_.
extraEnv: []
extraEnvFrom: []
extraVolumeMounts: []
extraVolumes: []
# Further containers. They get the securityContext of hathi's container, except for the keys that they set themselves.
# One that mounts the volume sockets can log in as the superuser. While one is not ready, its Pod gets no reads, and an
# update waits.
sidecars: []

# Keeps the state of the cluster in Endpoints instead of ConfigMaps. It cannot be changed after the installation.
useEndpoints: false

# Creates a PodMonitor for the Prometheus Operator, and a PrometheusRule with hathi's alerts. Both get these labels.
monitoring:
  enabled: false
  alerts: true
  labels: {}

# Settings that are merged into the configuration file of all members; a change restarts the Pods one by one.
# Those below bootstrap.dcs are written to the dynamic configuration instead, and restart only the servers that need it.
config: {}
