# docs/operate/kubernetes.md explains how to use these values.

# The number of nodes that are both brokers and controllers: 1, 3 or 5. Their ids start at 0.
nodes: 3
# The number of further nodes that are only brokers. Their ids start at 100.
brokers: 0
# The chart refuses an upgrade that removes pods, or that starts while a pod is not ready. Its message gives the value for this
# key, which confirms that one upgrade only.
confirmRevision: 0

# The cluster id. By default it is derived from the namespace and the name of the release.
clusterId: ""

image:
  repository: klamm
  # By default, the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Settings for server.properties, such as `log.retention.hours: 72`.
config: {}
# Further environment variables, in the format of a pod's `env`.
env: []
# Secrets and ConfigMaps whose keys become environment variables, in the format of a container's `envFrom`.
envFrom: []
# Further volumes and their mounts, in the formats of a pod's `volumes` and a container's `volumeMounts`.
extraVolumes: []
extraVolumeMounts: []

# The pods' service account, to which a cloud can grant access to a bucket.
serviceAccount:
  create: false
  # By default, the name of the nodes' StatefulSet if `create` is true, and otherwise the namespace's default account.
  name: ""
  # For an account that the chart creates, such as `eks.amazonaws.com/role-arn`.
  annotations: {}
  # Mounts a token for the Kubernetes API. Neither Klamm nor the clouds' workload identities need it, but a sidecar may.
  automountToken: false

# The persistent volume of each pod. Kubernetes does not allow an upgrade to change these.
storage:
  size: 20Gi
  # By default, the Kubernetes cluster's default storage class.
  className: ""

tls:
  # A Secret with the keys tls.crt, tls.key and ca.crt. If it is set, all listeners use TLS.
  secretName: ""
  # A key of that Secret that holds the private key and the certificates in one file, such as cert-manager's
  # tls-combined.pem. Nodes reload this file when it changes, whereas tls.crt and tls.key need a restart.
  keyStoreKey: ""

auth:
  # A Secret with the keys admin-password and node-password. If it is set, all listeners require SCRAM-SHA-512, and ACLs apply.
  secretName: ""

# A Service for each pod, for clients outside Kubernetes.
external:
  # LoadBalancer, NodePort, or empty for no access from outside.
  type: ""
  # For LoadBalancer: each pod is advertised as POD_NAME.DOMAIN:9094.
  domain: ""
  # For NodePort: the host that is advertised. By default, the IP address of the pod's Kubernetes node.
  host: ""
  # For NodePort: each pod's port is this number plus its node id. It must be a multiple of 1000.
  nodePortBase: 31000
  annotations: {}
  # Allows access from outside without TLS and authentication.
  insecure: false

# A Deployment that copies another cluster into this one with `klamm mirror run`.
mirror:
  # The source's bootstrap servers, or empty for no mirror.
  from: ""
  # A Secret with the key client.properties for the source. All its keys are mounted in /etc/klamm-source.
  secretName: ""
  # Further options, such as `--throttle=20MiB`.
  args: []
  podAnnotations: {}
  resources:
    requests:
      cpu: 100m
      memory: 256Mi

# A Deployment of `klamm gateway`, which receives webhooks and serves live feeds. Put an Ingress in front of its Service.
gateway:
  # The endpoints in TOML, for example from `--set-file gateway.file=gateway.toml`, or empty for no gateway.
  file: ""
  # A Secret with the files that `secret-file` names. With `auth.secretName`, it also needs `username` and `password`.
  secretName: ""
  # Further client properties, such as `schema.registry.url`.
  properties: {}
  replicas: 2
  podAnnotations: {}
  resources:
    requests:
      cpu: 100m
      memory: 128Mi

# A Deployment of `klamm connect`.
connect:
  # The number of workers, or 0 for none.
  replicas: 0
  # The settings of each connector, by its name. They are created or updated when a worker starts.
  connectors: {}
  # Worker settings. With `listeners: http://:8083`, the REST API gets a Service.
  config: {}
  # A Secret whose keys a connector refers to as ${directory:/etc/klamm-connect-secrets:KEY}.
  secretName: ""
  # Variables and a service account, for the worker's cloud credentials.
  envFrom: []
  serviceAccountName: ""
  podAnnotations: {}
  resources:
    requests:
      cpu: 100m
      memory: 256Mi

# A Job that runs `klamm apply` after each install and upgrade.
apply:
  # The topics, users, quotas and ACLs in TOML, for example from `--set-file apply.file=cluster.toml`.
  file: ""
  # A Secret with the users' passwords. All its keys are mounted in /etc/klamm-passwords.
  secretName: ""
  # Further options, such as `--prune`.
  args: []
  podAnnotations: {}
  resources:
    requests:
      cpu: 50m
      memory: 64Mi

# CronJobs that run `klamm backup create` and `verify`, and a suspended one that is the template for a restore.
backup:
  # A bucket, such as s3://backups/production. Without it or `claimName`, no backups are made.
  url: ""
  # An existing PersistentVolumeClaim, in place of a bucket.
  claimName: ""
  # A cron expression. By default, every hour.
  schedule: ""
  # When the newest backup is read completely, to find damaged objects. An empty value turns that off.
  verifySchedule: "30 3 * * 0"
  # How long backups are kept, such as 30d. They are pruned once a day. By default, none is removed.
  keep: ""
  # Settings of the bucket, such as `region: eu-central-1` and `credentials.file: /etc/klamm-backup/credentials`.
  store: {}
  # A Secret with the bucket's credentials. All its keys are mounted in /etc/klamm-backup.
  secretName: ""
  # Secrets and ConfigMaps whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  envFrom: []
  # By default, the nodes' service account.
  serviceAccountName: ""
  # Further options for `create`, such as `--throttle=50MiB`.
  args: []
  # Further options for `restore`, such as `--topics=orders`, or `--take-over` for tiered topics.
  restoreArgs: []
  # Whether a restore includes the ACLs and quotas. It applies only with auth.secretName.
  restoreAcls: true
  podAnnotations: {}
  resources:
    requests:
      cpu: 100m
      memory: 256Mi

# Resources for the Prometheus Operator.
monitoring:
  serviceMonitor: false
  alertRules: false
  # With auth: a Secret with the keys username and password, for a user who may describe the cluster. Without it, Prometheus
  # gets totals instead of the series of each topic, group and client. It needs tls.
  loginSecretName: ""
  # The labels by which your Prometheus selects them.
  labels: {}

resources:
  requests:
    cpu: 250m
    memory: 512Mi

# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
# Unless this has a podAntiAffinity, the pods prefer different hosts and zones.
affinity: {}
