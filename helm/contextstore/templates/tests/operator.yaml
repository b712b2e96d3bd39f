apiVersion: v1
kind: Pod
metadata:
  name: {{ include "contextstore.name" . }}-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- merge (dict "app.kubernetes.io/instance" .Release.Name "app.kubernetes.io/component" "test") .Values.commonLabels | toYaml | nindent 4 }}
  annotations:
    {{- merge (dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded") .Values.commonAnnotations | toYaml | nindent 4 }}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: test
      image: {{ include "contextstore.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      # The operator is alive and exports its metrics.
      command:
        - python3
        - -c
        - |
          import time
          from urllib.request import urlopen
          root = "http://{{ include "contextstore.name" . }}:8080"
          # `helm template | kubectl apply` starts this pod together with the operator.
          deadline = time.monotonic() + 240
          while True:
              try:
                  print(urlopen(root + "/health/live", timeout=10).read().decode())
                  break
              except OSError:
                  if time.monotonic() > deadline:
                      raise
                  time.sleep(2)
          assert b"contextstore_operator_oldest_reconcile_seconds" in urlopen(root + "/metrics", timeout=10).read()
      resources:
        limits: {cpu: 200m, memory: 64Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
  {{- with .Values.image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ . }}
    {{- end }}
  {{- end }}
