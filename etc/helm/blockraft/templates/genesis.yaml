{{- if .Values.genesis }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "blockraft.name" . }}-genesis
  labels: {{- include "blockraft.labels" . | nindent 4 }}
{{- if contains "\x00" .Values.genesis }}
{{- /* A file in UTF-16 is not valid as a YAML string. */}}
binaryData:
  genesis.json: {{ .Values.genesis | b64enc }}
{{- else }}
data:
  genesis.json: {{ .Values.genesis | quote }}
{{- end }}
{{- end }}
