{{- define "nsync.labels" -}}
app: {{ .Chart.Name }}
release: {{ .Release.Name }}
{{- end }}

{{- /* The service of the node must not select the pod of 'nsync verify'. */}}
{{- define "nsync.verifyLabels" -}}
app: {{ .Chart.Name }}-verify
release: {{ .Release.Name }}
{{- end }}

{{- /* The port in an option ADDRESS:PORT. */}}
{{- define "nsync.port" -}}
{{ required "config.nsync needs listen and metrics, each ADDRESS:PORT" . | splitList ":" | last }}
{{- end }}
