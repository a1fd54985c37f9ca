{{- /* Refuses an upgrade that changes what the running chain was made from. `lookup` finds nothing without a cluster. */}}
{{- if and .Release.IsUpgrade .Values.upgradeCheck }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "blockraft.name" .) }}
{{- /* A recovery changes the founders, and perhaps the name, of a release without pods. */}}
{{- if and $running (gt (int $running.spec.replicas) 0) }}
{{- $advice := "Repeat the value of the installation, or add --reset-then-reuse-values. upgradeCheck=false skips this check" }}
{{- if ne (get $running.spec.template.metadata.annotations "checksum/genesis") (sha256sum .Values.genesis) }}
{{- fail (print "the genesis differs from that of the running chain. " $advice) }}
{{- end }}
{{- $before := dict }}
{{- range (first $running.spec.template.spec.containers).env }}{{ $_ := set $before .name (.value | default "") }}{{ end }}
{{- $after := dict }}
{{- range fromYamlArray (include "blockraft.env" .) }}{{ $_ := set $after .name (.value | default "") }}{{ end }}
{{- if ne (get $before "BLOCKRAFT_CLUSTER_NAME") (get $after "BLOCKRAFT_CLUSTER_NAME") }}
{{- fail (print "env.BLOCKRAFT_CLUSTER_NAME differs from that of the running cluster. " $advice) }}
{{- end }}
{{- /* An empty list only switches founding off. */}}
{{- if not (has (get $after "BLOCKRAFT_MEMBERS") (list "" (get $before "BLOCKRAFT_MEMBERS"))) }}
{{- fail (print "the founders differ from those of the running cluster. " $advice) }}
{{- end }}
{{- end }}
{{- end }}
