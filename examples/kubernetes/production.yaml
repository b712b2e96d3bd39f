# A cluster that follows the checklist of docs/operating/install.md. It needs a bucket, and two
# Secrets that you keep outside the namespace too, for example in a secret manager:
#
#   s3        AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
#   app-key   api-key, a random key of the form cs_ID_SECRET;
#             with the label contextstore.dev/for-keys: "true"
apiVersion: contextstore.dev/v1alpha1
kind: ContextCluster
metadata:
  name: production
spec:
  replicas: 3
  shards: {count: 32}  # choose now: another count needs a backup and a restore
  storage: {size: 50Gi}
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {cpu: "2", memory: 2Gi}
  inheritedMetadata:
    labels: {team: ai}
  backup:
    schedule: "0 * * * *"
    retention: {keepLast: 24, keepFor: 30d}
    destination:
      url: s3://my-backups/production
      region: eu-central-1
      credentialsSecretRef: {name: s3}
    resources:
      requests: {cpu: 100m, memory: 256Mi}
      limits: {cpu: "1", memory: 1Gi}
  bootstrap:
    fromBackup: {optional: true}  # recovers a lost cluster, or else starts empty
  tls: {mode: SelfSigned}  # clients trust ca.crt of the ConfigMap production-ca
  networkPolicy:
    clients:
      - podSelector: {matchLabels: {contextstore-client: "true"}}
      - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
    egress:
      - ports: [{port: 443}]  # the bucket, and models
      - ports: [{port: 5432}]  # Postgres; remove this line if you have no archive
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: DoNotSchedule
      nodeTaintsPolicy: Honor
      labelSelector:
        matchLabels: {app.kubernetes.io/instance: production, app.kubernetes.io/component: node}
    - maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {app.kubernetes.io/instance: production, app.kubernetes.io/component: node}
  monitoring:
    podMonitor: true
    prometheusRule: true
    grafanaDashboard: true
    labels: {release: kube-prometheus-stack} # what your Prometheus selects
---
# Apps take `envFrom: [{secretRef: {name: app}}]`, and have the label contextstore-client: "true".
apiVersion: contextstore.dev/v1alpha1
kind: ContextKey
metadata:
  name: app
spec:
  clusterRef: {name: production}
  keySecretRef: {name: app-key}
