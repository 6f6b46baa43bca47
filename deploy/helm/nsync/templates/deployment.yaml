{{- $nsync := .Values.config.nsync }}
{{- $pods := list (dict "end" "" "daemon" "nsync" "replicas" .Values.replicaCount) }}
{{- if (.Values.verify).enabled }}
{{- $pods = append $pods (dict "end" "-verify" "daemon" "nsync-verify" "args" .Values.verify.args "replicas" .Values.verify.replicas) }}
{{- end }}
{{- range $name, $args := .Values.imports }}
{{- if $args }}
{{- $pods = append $pods (dict "end" (print "-import-" $name) "daemon" "nsync-import" "args" (print "--name " $name " " $args) "replicas" 1) }}
{{- end }}
{{- end }}
{{- range $pod := $pods }}
{{- with $ }}
{{- $isNode := empty $pod.end }}
{{- $name := print .Release.Name $pod.end }}
{{- /* The service of the node must not select the other pods. */}}
{{- $labels := dict "app" (print .Chart.Name $pod.end) "release" .Release.Name }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
  {{- with .Values.deploymentAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  replicas: {{ $pod.replicas }}
  {{- /*
  The old pods must end before a new one upgrades the tables. Charts up to 0.4.0 left the strategy to the API server,
  which refuses Recreate beside its own defaults. So one upgrade takes these over, and the next can remove them.
  */}}
  {{- $surge := lookup "apps/v1" "Deployment" .Release.Namespace $name | dig "spec" "strategy" "rollingUpdate" "maxSurge" 0 }}
  {{- if $surge }}
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 100%}}
  {{- else }}
  strategy: {type: Recreate}
  {{- end }}
  selector:
    matchLabels: {{- toYaml $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- merge dict $labels (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations: {{- include "nsync.podAnnotations" . | nindent 8 }}
    spec:
      {{- include "nsync.pod" . | nindent 6 }}
      {{- /* With --reuse-values, the values that an older chart lacked have no default. */}}
      {{- $upgrades := and $isNode (ne (toString .Values.upgradeTables) "false") }}
      {{- if or $upgrades (.Values.policyPackages).enabled }}
      initContainers:
        {{- include "nsync.installPolicy" . | nindent 8 }}
        {{- if $upgrades }}
        {{- include "nsync.configure" . | nindent 8 }}
        - name: upgrade-tables
          {{- /* A node whose own tables are usable starts in any case: it exchanges logs, and reports what is wrong. */}}
          {{- $script := "nsync bridge install || nsync charter show > /dev/null 2>&1" }}
          {{- /* Recreate awaits only the node's old pods. Helm stops the others too, and they are killed after 30 s. */}}
          {{- if gt (len $pods) 1 }}
          {{- $script = print "nsync charter show > /dev/null 2>&1 || sleep 45; " $script }}
          {{- end }}
          {{- include "nsync.container" (dict "chart" . "command" (list "sh" "-c" $script)) | nindent 10 }}
        {{- end }}
      {{- end }}
      containers:
        - name: nsync
          {{- include "nsync.container" (dict "chart" . "daemon" $pod.daemon "args" $pod.args) | nindent 10 }}
          {{- if $isNode }}
          ports:
            - {name: peers, containerPort: {{ include "nsync.port" $nsync.listen }}}
            - {name: metrics, containerPort: {{ include "nsync.port" $nsync.metrics }}}
            {{- with $nsync.readers_listen }}
            - {name: readers, containerPort: {{ include "nsync.port" . }}}
            {{- end }}
          # No probe uses /health/ready. A node that cannot write into Rucio still exchanges logs, so peers
          # must reach it. The alert NsyncNodeNotReady notifies the operator.
          startupProbe:
            httpGet: &live {path: /health/live, port: peers, scheme: {{ empty $nsync.tls_cert | ternary "HTTP" "HTTPS" }}}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 60
          readinessProbe: {httpGet: *live, timeoutSeconds: 10}
          livenessProbe: {httpGet: *live, timeoutSeconds: 10, failureThreshold: 6}
          {{- end }}
{{- end }}
{{- end }}
