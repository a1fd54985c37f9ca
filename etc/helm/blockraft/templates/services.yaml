# For clients: ready members only.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "blockraft.name" . }}
  labels: {{- include "blockraft.labels" . | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  sessionAffinity: {{ .Values.service.sessionAffinity | default (ternary "None" "ClientIP" (eq .Values.service.type "LoadBalancer")) }}
  selector: {{- include "blockraft.selector" . | nindent 4 }}
  ports:
    - { name: rpc, port: {{ .Values.service.port }}, targetPort: rpc }
---
# Gives members their names, whether they are ready or not.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "blockraft.name" . }}-members
  labels: {{- include "blockraft.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "blockraft.selector" . | nindent 4 }}
  ports:
    - { name: rpc, port: 8545 }
    - { name: raft, port: 8645 }
