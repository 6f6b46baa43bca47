{{- /* What the pods of the node, the verifier, the imports and the Jobs have in common. */}}

{{- define "nsync.podAnnotations" -}}
checksum/config: {{ toJson .Values.config | sha256sum | quote }}
{{- with .Values.podAnnotations }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- /* The fields of a pod that are passed through, and its volumes. A caller may append volumes. */}}
{{- define "nsync.pod" -}}
{{- $values := .Values }}
{{- range list "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" "priorityClassName" "serviceAccountName" }}
{{- if get $values . }}
{{- pick $values . | toYaml }}
{{ end }}
{{- end -}}
securityContext: {{- toYaml (.Values.podSecurityContext | default dict) | nindent 2 }}
volumes:
  - {name: rucio-etc, emptyDir: {}}
  - {name: rucio-log, emptyDir: {}}
  {{- with .Values.serverConfigSecret }}
  - name: server-config
    secret: {secretName: {{ quote . }}}
  {{- end }}
  - name: config
    secret: {secretName: {{ .Release.Name }}-config}
  {{- if (.Values.policyPackages).enabled }}
  - {name: policy-packages, emptyDir: {}}
  {{- end }}
  {{- range $number, $entry := .Values.secretMounts }}
  - name: {{ .volumeName | default (print "secret-" $number) | quote }}
    secret: {secretName: {{ include "nsync.secretName" (list $ $entry) | quote }}, defaultMode: {{ .defaultMode | default 0400 }}}
  {{- end }}
  {{- with .Values.volumes }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{- /* The image of a container, and its rights. Takes the chart's context, and whether the container needs root. */}}
{{- define "nsync.image" -}}
{{- $values := (first .).Values -}}
{{- /* Helm reads a tag of digits as a float, and would write a long one with an exponent. */}}
image: {{ printf "%s:%s" $values.image.repository (toJson $values.image.tag | trimAll "\"") | quote }}
imagePullPolicy: {{ $values.image.pullPolicy }}
resources: {{- toYaml ($values.resources | default dict) | nindent 2 }}
{{- if last . }}
securityContext: {runAsUser: 0, runAsNonRoot: false}
{{- else }}
securityContext: {{- toYaml ($values.securityContext | default dict) | nindent 2 }}
{{- end }}
{{- end }}

{{- /*
A container with the configuration and all mounts. A caller may append mounts. Takes a dict:
  chart    the chart's context
  daemon   the program rucio-DAEMON, which the entry point of Rucio's image starts with `args`
  command  in place of that, a command that uses the rucio.cfg of "nsync.configure"
*/}}
{{- define "nsync.container" -}}
{{- $chart := .chart }}
{{- $values := .chart.Values }}
{{- $policy := $values.policyPackages | default dict }}
{{- /* The entry point applies the files in /patch to the installed Rucio. */}}
{{- include "nsync.image" (list $chart (and .daemon (include "nsync.mountsIn" (list $chart "/patch")))) }}
{{- with .command }}
command: {{ toJson . }}
{{- end }}
env:
  {{- with .daemon }}
  - {name: RUCIO_DAEMON, value: {{ . }}}
  {{- end }}
  - {name: RUCIO_OVERRIDE_CONFIGS, value: /opt/rucio/etc/conf.d/}
  {{- if $policy.enabled }}
  - {name: PYTHONPATH, value: {{ $policy.mountPath | quote }}}
  {{- end }}
  {{- $own := dict }}
  {{- with .args }}{{ $_ := set $own "RUCIO_DAEMON_ARGS" . }}{{ end }}
  {{- /* Only as root can the entry point add these CAs to those of the system. */}}
  {{- if include "nsync.mountsIn" (list $chart "/etc/grid-security/certificates") }}
  {{- $_ := set $own "SSL_CERT_DIR" "/etc/grid-security/certificates" }}
  {{- end }}
  {{- /* The API server refuses a name that is repeated. The node's arguments are not those of other programs. */}}
  {{- range $values.additionalEnvs }}
  {{- if not (and (eq .name "RUCIO_DAEMON_ARGS") $.args) }}
  {{- $_ := unset $own .name }}
  {{- toYaml (list .) | nindent 2 }}
  {{- end }}
  {{- end }}
  {{- range $name, $value := $own }}
  - {name: {{ $name }}, value: {{ quote $value }}}
  {{- end }}
volumeMounts:
  {{- /* A command that cannot write an option prints it. Otherwise the option would end with its pod. */}}
  - {name: rucio-etc, mountPath: /opt/rucio/etc, readOnly: {{ not .daemon }}}
  - {name: rucio-log, mountPath: /var/log/rucio}
  {{- if $values.serverConfigSecret }}
  - {name: server-config, mountPath: /opt/rucio/etc/conf.d/10_server.json, subPath: common.json}
  {{- end }}
  - {name: config, mountPath: /opt/rucio/etc/conf.d/20_nsync.json, subPath: nsync.json}
  {{- if $policy.enabled }}
  - {name: policy-packages, mountPath: {{ $policy.mountPath | quote }}}
  {{- end }}
  {{- range $number, $entry := $values.secretMounts }}
  - name: {{ .volumeName | default (print "secret-" $number) | quote }}
    mountPath: {{ quote .mountPath }}
    {{- with .subPath }}
    subPath: {{ quote . }}
    {{- end }}
  {{- end }}
  {{- with $values.volumeMounts }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{- /* An init container that writes rucio.cfg. The entry point does that before any program, and can start only daemons. */}}
{{- define "nsync.configure" -}}
- name: configure
  {{- include "nsync.container" (dict "chart" . "daemon" "nsync" "args" "--help") | nindent 2 }}
{{- end }}

{{- /* An init container that installs the policy packages, if there are any. */}}
{{- define "nsync.installPolicy" -}}
{{- $policy := .Values.policyPackages | default dict }}
{{- if $policy.enabled -}}
- name: install-policy-packages
  {{- /* Rucio's image has no git, and only root can install it. */}}
  {{- include "nsync.image" (list . (contains "git+" (toJson $policy.packages))) | nindent 2 }}
  command:
    - sh
    - -ec
    - |
      case "$*" in *git+*) command -v git || dnf install --assumeyes git ;; esac
      # Only what the image lacks. With --target, pip would bring other versions of Rucio's libraries.
      prefix=$(mktemp -d)
      python3 -m pip install --no-cache-dir --constraint /nsync/constraints.txt --prefix "$prefix" rucio "$@"
      mkdir -p "$0"
      find "$prefix" -name '*-packages' -prune -exec cp -r {}/. "$0" ';'  # Debian's pip writes dist-packages
      rm -rf "$prefix" "$0/rucio"  # the files of rucio-clients would hide those of the server
    - {{ $policy.mountPath | quote }}
    {{- range $policy.packages | default (list dict) }}
    - {{ required "each of policyPackages.packages needs a requirement, and there must be one" .requirement | quote }}
    {{- end }}
  {{- with .Values.additionalEnvs }}
  env: {{- toYaml . | nindent 4 }}
  {{- end }}
  volumeMounts:
    - {name: policy-packages, mountPath: {{ $policy.mountPath | quote }}}
    {{- with .Values.volumeMounts }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}
{{- end }}
