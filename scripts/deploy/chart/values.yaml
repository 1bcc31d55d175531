# The guide is docs/how-to/deploy-on-kubernetes.md.

# The name of the cluster and its objects, written as NAME below; "": that of the release. Set it if this chart is a
# dependency, and only before the installation: another name is another, empty cluster.
fullnameOverride: ""

image: localhost/kvnode  # built from scripts/deploy/Dockerfile, with its tag
imagePullPolicy: IfNotPresent
imagePullSecrets: []  # such as [{name: registry}]
nodeSelector: {}  # for all pods
tolerations: []
podLabels: {}
podAnnotations: {}
userId: 10001  # also the group; auto: the platform assigns them, as OpenShift does. Choose it before the installation

nodes: 3
# The zone of each node, in the order of the pods. It does not place them: apply-ring.sh checks it, and prints the
# right list. With [], the machines need no zone label, as in kind and minikube.
zones: [a, b, c]
storage:  # for each node; Kubernetes does not allow an upgrade to change it
  size: 10Gi
  className: ""  # "": the default class
resources:
  requests: { cpu: "1", memory: 1Gi }
  limits: { memory: 2Gi }

# These four are the tables of the cluster file with the same names (docs/reference/configuration.md).
cluster: {}  # such as {undeclared_stores: refuse}
limits: {}
stores:
  statestore: {}
users:  # the chart uses these four, and you can add others
  admin:
    may: [{ do: admin }]
  backup:
    may: [{ do: backup }]
  gateway:  # also for the Dapr component
    may: [{ do: write, store: statestore }]
  monitor:  # gets the metrics of all stores and users
    may: []

gateway:  # HTTP at https://NAME-gateway:3500, and gRPC on port 50001
  enabled: false
  replicas: 3
  stopDelaySeconds: 10  # how long a pod that is being removed keeps accepting connections
  settings: {}  # the [gateway] table, such as {app_id: shop}
  resources:
    requests: { cpu: 500m, memory: 256Mi }
    limits: { memory: 1Gi }

backup:  # a CronJob that keeps one file for each day of the week, from Mon.jsonl.gz to Sun.jsonl.gz
  enabled: false
  schedule: "17 3 * * *"
  deadlineSeconds: 43200  # a run that takes longer is stopped, so that it cannot block the following ones
  alertAfterHours: 26  # with prometheus.rules, how long there may be no complete backup; longer than the schedule's period
  volume: {}  # the source of a pod's volume, such as {persistentVolumeClaim: {claimName: kvnode-backups}}
  resources:
    requests: { cpu: 250m, memory: 256Mi }
    limits: { memory: 1Gi }

continuousBackup:  # a Deployment, NAME-follower, that runs `kvnode backup --follow`
  enabled: false
  every: 10s  # the time between two points
  keep: 7d
  file: ""  # "": NAME.NAMESPACE.db. After a restore into new nodes, choose another name
  volume: {}  # as for a backup, but not on a network file system such as NFS
  resources:
    requests: { cpu: 250m, memory: 256Mi }
    limits: { memory: 1Gi }

restore:  # builds the nodes of a new release from a backup, before their first start
  file: ""  # such as Mon.jsonl.gz; a path with a slash is relative to the top of the volume
  volume: {}  # as for a backup, but all nodes mount it at once

prometheus:  # both need the Prometheus Operator
  monitor: false  # a ServiceMonitor
  rules: false  # a PrometheusRule with the alerts
  labels: {}  # those by which your Prometheus selects the two, such as {release: prometheus}
