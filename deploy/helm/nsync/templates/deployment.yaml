{{- $scheme := empty .Values.config.nsync.tls_cert | ternary "HTTP" "HTTPS" }}
{{- $image := printf "%s:%s" .Values.image.repository (toString .Values.image.tag) }}
{{- $policy := .Values.policyPackages }}
{{- if not (or .Values.serverConfigSecret .Values.config.policy) }}
{{- fail "the node would sign wrong paths without the server's [policy]: set serverConfigSecret, or copy it to config.policy" }}
{{- end }}
{{- if hasKey .Values.config.nsync "sidecar" }}
{{- if not (and .Values.config.nsync.sidecar .Values.config.nsync.instance) }}
{{- fail "a sidecar needs config.nsync.sidecar and config.nsync.instance: copy them from its rucio.cfg" }}
{{- end }}
{{- if .Values.serverConfigSecret }}
{{- fail "a sidecar must not use the configuration of a Rucio server: begin with values-sidecar.yaml" }}
{{- end }}
{{- end }}
{{- $pods := list (dict "end" "") }}
{{- if .Values.verify.enabled }}
{{- $pods = append $pods (dict "end" "-verify" "daemon" "nsync-verify" "args" .Values.verify.args "replicas" .Values.verify.replicas) }}
{{- end }}
{{- range $name, $args := .Values.imports }}
{{- $pods = append $pods (dict "end" (print "-import-" $name) "daemon" "nsync-import" "args" (print "--name " $name " " $args)) }}
{{- end }}
{{- range $pod := $pods }}
{{- with $ }}
{{- $isNode := empty $pod.end }}
{{- /* The service of the node must not select the other pods. */}}
{{- $labels := printf "app: %s%s\nrelease: %s" .Chart.Name $pod.end .Release.Name }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}{{ $pod.end }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ ternary .Values.replicaCount (default 1 $pod.replicas) $isNode }}
  {{- if not $isNode }}
  strategy: {type: Recreate}
  {{- end }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        checksum/config: {{ toJson .Values.config | sha256sum }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if $policy.enabled }}
      initContainers:
        - name: install-policy-packages
          image: {{ $image | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - sh
            - -ec
            - |
              case "$*" in *git+*) command -v git || dnf install --assumeyes git ;; esac
              # Only what the image lacks. With --target, pip would bring other versions of Rucio's libraries.
              prefix=$(mktemp -d)
              python3 -m pip install --no-cache-dir --constraint /nsync/constraints.txt --prefix "$prefix" rucio "$@"
              mkdir -p "$0"
              find "$prefix" -name site-packages -prune -exec cp -r {}/. "$0" ';'
              rm -rf "$prefix" "$0/rucio"  # the files of rucio-clients would hide those of the server
            - {{ $policy.mountPath | quote }}
            {{- range $policy.packages | default (list dict) }}
            - {{ required "each of policyPackages.packages needs a requirement, and there must be one" .requirement | quote }}
            {{- end }}
          {{- with .Values.additionalEnvs }}
          env: {{- toYaml . | nindent 12 }}
          {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: policy-packages, mountPath: {{ $policy.mountPath | quote }}}
      {{- end }}
      containers:
        - name: nsync
          image: {{ $image | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            {{- if $isNode }}
            - {name: RUCIO_DAEMON, value: nsync}
            {{- else }}
            - {name: RUCIO_DAEMON, value: {{ $pod.daemon }}}
            - {name: RUCIO_DAEMON_ARGS, value: {{ $pod.args | quote }}}
            {{- end }}
            - {name: RUCIO_OVERRIDE_CONFIGS, value: /opt/rucio/etc/conf.d/}
            {{- if $policy.enabled }}
            - {name: PYTHONPATH, value: {{ $policy.mountPath | quote }}}
            {{- end }}
            {{- with .Values.additionalEnvs }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- if $isNode }}
          ports:
            - {name: peers, containerPort: {{ include "nsync.port" .Values.config.nsync.listen }}}
            - {name: metrics, containerPort: {{ include "nsync.port" .Values.config.nsync.metrics }}}
            {{- with .Values.config.nsync.readers_listen }}
            - {name: readers, containerPort: {{ include "nsync.port" . }}}
            {{- end }}
          # No probe uses /health/ready. A node that cannot write into Rucio still exchanges logs, so peers
          # must reach it. The alert NsyncNodeNotReady notifies the operator.
          startupProbe:
            httpGet: &live {path: /health/live, port: peers, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 60
          readinessProbe: {httpGet: *live, timeoutSeconds: 10}
          livenessProbe: {httpGet: *live, timeoutSeconds: 10, failureThreshold: 6}
          {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            {{- if .Values.serverConfigSecret }}
            - {name: server-config, mountPath: /opt/rucio/etc/conf.d/10_server.json, subPath: common.json}
            {{- end }}
            - {name: config, mountPath: /opt/rucio/etc/conf.d/20_nsync.json, subPath: nsync.json}
            {{- if $policy.enabled }}
            - {name: policy-packages, mountPath: {{ $policy.mountPath | quote }}}
            {{- end }}
            {{- range .Values.secretMounts }}
            - name: {{ .secretFullName }}
              mountPath: {{ .mountPath }}
              {{- with .subPath }}
              subPath: {{ . }}
              {{- end }}
            {{- end }}
      volumes:
        {{- with .Values.serverConfigSecret }}
        - name: server-config
          secret: {secretName: {{ . | quote }}}
        {{- end }}
        {{- if $policy.enabled }}
        - {name: policy-packages, emptyDir: {}}
        {{- end }}
        - name: config
          secret: {secretName: {{ .Release.Name }}-config}
        {{- range .Values.secretMounts }}
        - name: {{ .secretFullName }}
          secret: {secretName: {{ .secretFullName }}, defaultMode: {{ .defaultMode | default 0400 }}}
        {{- end }}
{{- end }}
{{- end }}
