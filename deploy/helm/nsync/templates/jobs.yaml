{{- /*
These are no hooks: Helm waits for a hook, and a join may wait for days. Kubernetes cannot change a Job, so its name
has the hash of its pod, and Helm replaces it when that changes. But a command that has succeeded must not run again
with each new image or option. So its Job is rendered as the cluster has it.
*/}}
{{- range $name, $job := .Values.jobs }}
{{- if $job }}
{{- with $ }}
{{- $labels := dict "app" (print .Chart.Name "-job") "release" .Release.Name "job" $name }}
{{- $checksum := toJson (list .Release.Name $name $job.args) | sha256sum }}
{{- $template := include "nsync.jobPod" (list . $job) | fromYaml }}
{{- $_ := set $template.metadata "labels" (merge dict $labels (.Values.podLabels | default dict)) }}
{{- $fullName := printf "%s-%s" (print .Release.Name "-" $name | trunc 54) (print $checksum (toJson $template) | sha256sum | trunc 8) }}

{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if and (dig "status" "succeeded" 0 .) (eq (dig "metadata" "annotations" "checksum/command" "" .) $checksum) }}
{{- $fullName = .metadata.name }}
{{- /* The API server adds these labels itself, and would refuse them if a rollback made the Job anew. */}}
{{- $ownLabels := omit .spec.template.metadata.labels "controller-uid" "job-name" "batch.kubernetes.io/controller-uid" "batch.kubernetes.io/job-name" }}
{{- $template = dict "metadata" (dict "labels" $ownLabels "annotations" .spec.template.metadata.annotations) "spec" .spec.template.spec }}
{{- end }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $fullName }}
  labels: {{- toYaml $labels | nindent 4 }}
  annotations:
    checksum/command: {{ quote $checksum }}
spec:
  # The command is tried until it succeeds, since it may wait for a database, a peer or the node. The Job has no
  # ttlSecondsAfterFinished: Helm and Flux would make it again.
  backoffLimit: 1000000
  template: {{- toYaml $template | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The pod of a Job. Takes the chart's context and the entry of `jobs`. */}}
{{- define "nsync.jobPod" -}}
{{- $job := last . }}
{{- with first . -}}
{{- $command := prepend $job.args "nsync" }}
{{- if $job.rootSecret }}
{{- $command = concat $command (list "--root" "/opt/nsync-root/root.key" "--yes") }}
{{- end -}}
metadata:
  annotations: {{- include "nsync.podAnnotations" . | nindent 4 }}
spec:
  restartPolicy: OnFailure
  {{- include "nsync.pod" . | nindent 2 }}
    {{- with $job.rootSecret }}
    - name: root-key
      secret: {secretName: {{ quote . }}, defaultMode: 0400}
    {{- end }}
  initContainers:
    {{- include "nsync.installPolicy" . | nindent 4 }}
    {{- include "nsync.configure" . | nindent 4 }}
  containers:
    - name: nsync
      {{- include "nsync.container" (dict "chart" . "command" $command) | nindent 6 }}
        {{- if $job.rootSecret }}
        - {name: root-key, mountPath: /opt/nsync-root}
        {{- end }}
{{- end }}
{{- end }}
