# TLS, a machine for each node, limited access, alerts and a dashboard. Add the backups of
# backups.yaml to survive the loss of all volumes. docs/operating/sizing.md calculates the sizes.
apiVersion: contextstore.dev/v1alpha1
kind: ContextCluster
metadata:
  name: production
spec:
  replicas: 3
  shards: {count: 32}  # only a restore changes it
  storage: {size: 50Gi}
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 2Gi}
  tls: {mode: SelfSigned}  # clients trust ca.crt of the ConfigMap production-ca
  networkPolicy:
    clients:
      - podSelector: {matchLabels: {contextstore-client: "true"}}
      - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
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
