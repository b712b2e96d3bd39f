# A key of the cluster demo for one tenant. Its app takes `envFrom: [{secretRef: {name: acme}}]`.
apiVersion: contextstore.dev/v1alpha1
kind: ContextKey
metadata:
  name: acme
spec:
  clusterRef: {name: demo}
  prefix: "acme:"
  limits: {requestsPerSecond: 200, storage: 1Gi}
