{{- $nsync := .Values.config.nsync }}
{{- $metrics := dict "name" "metrics" "port" (include "nsync.port" $nsync.metrics | int) "targetPort" "metrics" }}
{{- $type := (.Values.service).type | default "ClusterIP" }}
{{- $isInternal := eq $type "ClusterIP" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "nsync.labels" . | nindent 4 }}
  {{- with (.Values.service).annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $type }}
  selector: {{- include "nsync.labels" . | nindent 4 }}
  ports:
    - {name: peers, port: {{ include "nsync.port" $nsync.listen }}, targetPort: peers}
    {{- if $isInternal }}
    - {{ toJson $metrics }}
    {{- end }}
    {{- with $nsync.readers_listen }}
    - {name: readers, port: {{ include "nsync.port" . }}, targetPort: readers}
    {{- end }}
{{- if not $isInternal }}
---
# The metrics have no authentication, so they stay inside the cluster.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-metrics
  labels: {{- include "nsync.labels" . | nindent 4 }}
spec:
  selector: {{- include "nsync.labels" . | nindent 4 }}
  ports:
    - {{ toJson $metrics }}
{{- end }}
{{- with .Values.monitoring }}
{{- if .serviceMonitorEnabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $.Release.Name }}
  labels: {{- toYaml .labels | nindent 4 }}
spec:
  jobLabel: app  # so that the alerts find job="nsync"
  selector:
    matchLabels: {{- include "nsync.labels" $ | nindent 6 }}
  endpoints:
    - {port: metrics, interval: {{ .interval }}, path: {{ .telemetryPath }}}
{{- end }}
{{- end }}
