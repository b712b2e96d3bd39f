# A Postgres for trying the archive, and a Secret with its URI. It keeps no data over a restart.
apiVersion: v1
kind: Secret
metadata: {name: postgres}
stringData:
  uri: postgresql://postgres:secret@postgres/postgres
---
apiVersion: v1
kind: Service
metadata: {name: postgres}
spec:
  selector: {app: postgres}
  ports: [{port: 5432}]
---
apiVersion: v1
kind: Pod
metadata:
  name: postgres
  labels: {app: postgres}
spec:
  containers:
    - name: postgres
      image: postgres:18
      env: [{name: POSTGRES_PASSWORD, value: secret}]
      readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 2}
