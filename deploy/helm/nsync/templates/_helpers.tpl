{{- define "nsync.labels" -}}
app: {{ .Chart.Name }}
release: {{ .Release.Name }}
{{- end }}

{{- /* The port in an option ADDRESS:PORT. */}}
{{- define "nsync.port" -}}
{{ required "config.nsync needs listen and metrics, each ADDRESS:PORT" . | splitList ":" | last }}
{{- end }}
