{{- define "nsync.labels" -}}
app: {{ .Chart.Name }}
release: {{ .Release.Name | quote }}
{{- end }}

{{- /* The port in an option ADDRESS:PORT. */}}
{{- define "nsync.port" -}}
{{ required "config.nsync needs listen and metrics, each ADDRESS:PORT" . | splitList ":" | last }}
{{- end }}

{{- /* The Secret in an entry of secretMounts. Takes the chart's context and the entry. */}}
{{- define "nsync.secretName" -}}
{{- $entry := last . }}
{{- $entry.secretFullName | default (print (first .).Release.Name "-" $entry.secretName) }}
{{- end }}

{{- /* Is empty unless the values mount something in a folder. Takes the chart's context and the folder. */}}
{{- define "nsync.mountsIn" -}}
{{- $values := (first .).Values }}
{{- range concat ($values.secretMounts | default list) ($values.volumeMounts | default list) }}
{{- if hasPrefix (print (last $) "/") (print .mountPath "/") }}yes{{ end }}
{{- end }}
{{- end }}
