{{- with .Values.ingress }}
{{- if .enabled }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $.Release.Name }}
  labels: {{- include "nsync.labels" $ | nindent 4 }}
  {{- with .annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with .tls }}
  tls: {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    - host: {{ required "ingress.host must be the host in the node's --url" .host | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: {{ $.Release.Name }}, port: {name: peers}}}
    {{- with .readersHost }}
    - host: {{ quote . }}
      http:
        paths:
          - path: /nsync/public
            pathType: Prefix
            backend: {service: {name: {{ $.Release.Name }}, port: {name: readers}}}
    {{- end }}
{{- end }}
{{- end }}
