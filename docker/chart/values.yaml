# The name of the cluster and of its objects. By default it is the name of the release, and in a subchart that name
# followed by the name of the subchart.
fullnameOverride: ""

# The number of members, 16 at most. With three, one may fail; with five, any two.
replicas: 3

image:
  # The image that scripts/image builds, in your registry.
  repository: hathi
  # The tag decides the major version of PostgreSQL, which an upgrade of the release must not change.
  tag: pg15
  pullPolicy: IfNotPresent
  # The names of Secrets for the registry.
  pullSecrets: []

# A database and its owner, which are created with the cluster. With an empty name there are none.
application:
  database: app
  user: app

# A Secret of yours with the keys superuser-password, replication-password, rewind-password, restapi-password and
# application-password. Without it the chart generates the passwords, and keeps them in an upgrade. Tools that only
# render the chart, such as Argo CD, cannot keep them, and need this value and the next one.
passwordSecret: ""
# A Secret of yours of the type kubernetes.io/tls, with a certificate authority and its key. Each Pod gets a certificate
# from it when it starts. Without it the chart generates an authority. An intermediate one needs its root as ca.crt.
authoritySecret: ""

# The volume of each member. Kubernetes does not allow a change after the installation.
storage:
  size: 10Gi
  # Empty for the default class.
  className: ""

resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}

# The user and group of the processes, and the group of the volume. Set it to auto if the platform chooses the user, as
# OpenShift does.
userId: 999

# Whether the members must run on different nodes: preferred or required.
spread: preferred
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
# loadBalancerClass, loadBalancerSourceRanges and externalTrafficPolicy.
service: {}
replicaService: {}

# These are added to env, envFrom and volumeMounts of the container with hathi and PostgreSQL, and to the Pod's volumes.
extraEnv: []
extraEnvFrom: []
extraVolumeMounts: []
extraVolumes: []
# Further containers. They get the securityContext of hathi's container, except for the keys that they set themselves.
sidecars: []

# Keeps the state of the cluster in Endpoints instead of ConfigMaps. It cannot be changed after the installation.
useEndpoints: false

# Creates a PodMonitor for the Prometheus Operator, and a PrometheusRule with hathi's alerts. Both get these labels.
monitoring:
  enabled: false
  alerts: true
  labels: {}

# Settings that are merged into the configuration file of all members; a change restarts the Pods one by one.
# Those below bootstrap are read only when the cluster is created. Change them later with `hathi ctl edit-config`.
config: {}
