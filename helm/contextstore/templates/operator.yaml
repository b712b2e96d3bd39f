apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "contextstore.name" . }}
  namespace: {{ .Release.Namespace }}
  annotations: {{- toYaml $.Values.commonAnnotations | nindent 4 }}
  labels: {{- include "contextstore.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.operator.replicas }}
  selector:
    matchLabels: {{- include "contextstore.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge dict (include "contextstore.ownLabels" . | fromYaml) .Values.operator.podLabels .Values.commonLabels | toYaml | nindent 8 }}
      {{- with merge dict .Values.operator.podAnnotations .Values.commonAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "contextstore.name" . }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: 15
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . }}
        {{- end }}
      {{- end }}
      securityContext:
        {{- $secure := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
        {{- range $name, $value := .Values.operator.podSecurityContext }}{{ $_ := set $secure $name $value }}{{ end }}
        {{- toYaml $secure | nindent 8 }}
      containers:
        - name: operator
          image: {{ include "contextstore.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - operator
            - --log-level={{ .Values.operator.logLevel }}
            {{- range .Values.watchNamespaces }}
            - --namespace={{ . }}
            {{- end }}
            {{- range .Values.image.pullSecrets }}
            - --pull-secret={{ . }}
            {{- end }}
          env:
            - {name: CONTEXTSTORE_OPERATOR_IMAGE, value: {{ include "contextstore.image" . | quote }}}
            - name: CONTEXTSTORE_OPERATOR_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: CONTEXTSTORE_OPERATOR_LEASE, value: {{ include "contextstore.name" . }}}
            {{- with .Values.operator.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8080, protocol: TCP}
          startupProbe:
            httpGet: {path: /health/ready, port: http}
            periodSeconds: 2
            failureThreshold: 90
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 20
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /health/ready, port: http}
            periodSeconds: 2
          resources: {{- toYaml .Values.operator.resources | nindent 12 }}
          securityContext:
            {{- $locked := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
            {{- range $name, $value := .Values.operator.securityContext }}{{ $_ := set $locked $name $value }}{{ end }}
            {{- toYaml $locked | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
      {{- with .Values.operator.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.operator.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.operator.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.operator.topologySpreadConstraints }}
      topologySpreadConstraints: {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- with .Values.operator.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "contextstore.selector" . | nindent 20 }}
        {{- end }}
{{- if and .Values.metrics.podMonitor (not (include "contextstore.lacksPodMonitors" .)) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "contextstore.name" . }}
  namespace: {{ .Release.Namespace }}
  annotations: {{- toYaml $.Values.commonAnnotations | nindent 4 }}
  labels: {{- merge (include "contextstore.labels" . | fromYaml) .Values.metrics.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "contextstore.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - {port: http, path: /metrics, interval: {{ .Values.metrics.interval }}}
{{- end }}
