{{- /* Refuses values that do not fit each other. values.schema.json checks each value by itself. */}}
{{- $nsync := .Values.config.nsync }}

{{- if not (or .Values.serverConfigSecret .Values.config.policy) }}
{{- fail "the node would sign wrong paths without the server's [policy]: set serverConfigSecret, or copy it to config.policy" }}
{{- end }}

{{- if hasKey $nsync "sidecar" }}
{{- if not (and $nsync.sidecar $nsync.instance) }}
{{- fail "a sidecar needs config.nsync.sidecar and config.nsync.instance: fill them in as values-sidecar.yaml says" }}
{{- end }}
{{- if .Values.serverConfigSecret }}
{{- fail "a sidecar must not use the configuration of a Rucio server: begin with values-sidecar.yaml" }}
{{- end }}
{{- end }}

{{- if and (.Values.ingress).readersHost (not $nsync.readers_listen) }}
{{- fail "ingress.readersHost needs a sidecar with config.nsync.readers_listen; elsewhere Rucio's server answers readers" }}
{{- end }}

{{- $secretsOfNode := list }}
{{- range .Values.secretMounts }}
{{- $secretsOfNode = append $secretsOfNode (include "nsync.secretName" (list $ .)) }}
{{- end }}
{{- range .Values.volumes }}
{{- $secretsOfNode = append $secretsOfNode (dig "secret" "secretName" "" .) }}
{{- end }}

{{- /* 'init' and 'join' write these flags into rucio.cfg, where the node of a chart never finds them. */}}
{{- $optionOfFlag := dict "--mirrors" "mirrors" "--public" "public" "--no-public" "public" "--guests" "guests" "--no-guests" "guests" "--listen" "listen" "--name" "instance" "--dir" "key" }}

{{- range $name, $job := .Values.jobs }}
{{- if $job }}
{{- $command := first $job.args }}
{{- $flags := list }}
{{- range $job.args }}
{{- $flags = append $flags (splitList "=" . | first) }}
{{- end }}

{{- if and $job.rootSecret (has $job.rootSecret $secretsOfNode) }}
{{- fail (printf "jobs.%s.rootSecret: the node mounts %s, and must not have the root key; store that in a Secret of its own" $name $job.rootSecret) }}
{{- end }}

{{- if and (eq $command "approve") $job.rootSecret (not (has "--proposal" $flags)) }}
{{- fail (printf "jobs.%s would sign whatever is asked under that name, also later; add --proposal ID, as a Job with 'args: [approve]' and no rootSecret prints it" $name) }}
{{- end }}

{{- if has $command (list "init" "join") }}
{{- range $flag := $flags }}
{{- with get $optionOfFlag $flag }}
{{- fail (printf "jobs.%s: %s would not reach the node; set config.nsync.%s in its place" $name $flag .) }}
{{- end }}
{{- if has $flag (list "--serve" "--service") }}
{{- fail (printf "jobs.%s: the chart starts the node; leave out %s" $name $flag) }}
{{- end }}
{{- end }}
{{- if and (has "--readers" $flags) (not (and $nsync.public $nsync.readers_listen)) }}
{{- fail (printf "jobs.%s: with --readers, also set config.nsync.public and config.nsync.readers_listen" $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
