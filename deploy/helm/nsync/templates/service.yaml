apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "nsync.labels" . | nindent 4 }}
spec:
  selector: {{- include "nsync.labels" . | nindent 4 }}
  ports:
    - {name: peers, port: {{ include "nsync.port" .Values.config.nsync.listen }}, targetPort: peers}
    - {name: metrics, port: {{ include "nsync.port" .Values.config.nsync.metrics }}, targetPort: metrics}
    {{- with .Values.config.nsync.readers_listen }}
    - {name: readers, port: {{ include "nsync.port" . }}, targetPort: readers}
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
