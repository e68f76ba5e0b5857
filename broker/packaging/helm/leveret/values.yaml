# The number of nodes. Use 1, 3 or 5: a cluster serves while a majority is up.
replicas: 3

image:
  # Build broker/packaging/Dockerfile and push it to your registry.
  repository: leveret
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

auth:
  # The administrator that the cluster creates at its first start. Later changes have no effect.
  username: admin
  # The password and the cookie, which nodes share, are generated at installation if empty.
  password: ""
  cookie: ""
  # A Secret with the keys username, password and cookie, instead of the three values above.
  existingSecret: ""

# Further lines of rabbitmq.conf.
config: ""

persistence:
  size: 20Gi
  # The default is the cluster's default storage class.
  storageClass: ""

# The node takes its memory limit from the container's.
resources:
  requests:
    cpu: 500m
    memory: 1Gi
  limits:
    memory: 1Gi

# A stopping pod waits this long (a week) while the other pods need it for their majority. Then it stops anyway.
stopTimeoutSeconds: 604800

# Kubernetes kills a node after this many failed liveness probes in a row. It probes every 2 s.
livenessFailures: 3

service:
  type: ClusterIP

# Needs the Prometheus operator.
serviceMonitor:
  enabled: false
  # Adds the alerts. They cover every Leveret that a Prometheus scrapes, so one release is enough.
  alerts: true
  interval: 30s
  labels: {}

clusterDomain: cluster.local
# For certificates and definitions that `config` names.
extraVolumes: []
extraVolumeMounts: []
nodeSelector: {}
tolerations: []
# The default prefers a different host for each pod.
affinity: {}
