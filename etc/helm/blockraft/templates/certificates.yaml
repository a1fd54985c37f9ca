{{- if not .Values.certificates }}
{{- /* An authority and a certificate for each member, for ten years. An upgrade keeps them and adds those of new members. */}}
{{- $name := include "blockraft.name" . }}
{{- $authority := (lookup "v1" "Secret" .Release.Namespace (print $name "-authority")).data }}
{{- $files := dict }}
{{- $ca := "" }}
{{- if $authority }}
{{- $ca = buildCustomCert (get $authority "ca.pem") (get $authority "ca.key") }}
{{- $files = (lookup "v1" "Secret" .Release.Namespace (print $name "-certificates")).data | default dict }}
{{- else }}
{{- $ca = genCA (print $name " authority") 3650 }}
{{- end }}
{{- $_ := set $files "ca.pem" (b64enc $ca.Cert) }}
{{- range $id := untilStep 1 (int (add1 .Values.replicas)) 1 }}
{{- $node := printf "node-%d" $id }}
{{- if not (hasKey $files (print $node ".pem")) }}
{{- $cert := genSignedCert $node nil (list $node) 3650 $ca }}
{{- $_ := set $files (print $node ".pem") (b64enc $cert.Cert) }}
{{- $_ := set $files (print $node ".key") (b64enc $cert.Key) }}
{{- end }}
{{- end }}
# No member mounts this one.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-authority
  labels: {{- include "blockraft.labels" . | nindent 4 }}
data:
  ca.pem: {{ b64enc $ca.Cert }}
  ca.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-certificates
  labels: {{- include "blockraft.labels" . | nindent 4 }}
data: {{- toYaml $files | nindent 2 }}
{{- end }}
