# Each value that adds something to the chart's objects, for check.py and docker/kubernetes-node/cases.
priorityClassName: databases
commonLabels: {team: shop, tier: "0"}
podLabels: {tier: "1"}
podAnnotations: {note: "a: b"}
serviceAccount:
  annotations: {example.org/role: "arn:shop"}
service:
  type: NodePort
  annotations: {example.org/internal: "true"}
replicaService:
  type: LoadBalancer
  loadBalancerSourceRanges: [10.0.0.0/8]
extraEnv: [{name: STAGE, value: test}]
extraEnvFrom: [{configMapRef: {name: team}}]
extraVolumes: [{name: team, configMap: {name: team}}]
extraVolumeMounts: [{name: team, mountPath: /run/team}]
sidecars:
- name: sidecar
  image: hathi:pg15
  command: [tini, --, sleep, infinity]
  securityContext: {readOnlyRootFilesystem: false}
  volumeMounts: [{name: sockets, mountPath: /run/postgresql}]
