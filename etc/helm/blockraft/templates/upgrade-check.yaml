{{- /* A StatefulSet replaces its highest outdated pod even while a lower one is down, and does not ask the disruption budget. */}}
{{- if and .Values.upgradeCheck (gt (int .Values.replicas) 0) }}
{{- $name := include "blockraft.name" . }}
# Fails an upgrade that would cost the majority of the voters. It passes while no member responds, as before the first sync of
# Argo CD. A rollback is not checked: it is the remedy for an upgrade that has left a member down.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-all-ready
  labels: {{- include "blockraft.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # The attempts span 30 s, for which the DNS cache may hide a pod that has just started.
  backoffLimit: 2
  activeDeadlineSeconds: 240
  # The pod has none of the members' labels, so that no service leads to it.
  template:
    spec:
      restartPolicy: Never
      {{- include "blockraft.placement" . | nindent 6 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: check
          {{- include "blockraft.image" . | nindent 10 }}
          args:
            - check-upgrade
            {{- range $i := untilStep 1 (int (add1 .Values.replicas)) 1 }}
            - "{{ $i }}=http://{{ $name }}-{{ $i }}.{{ $name }}-members:8545"
            {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
{{- end }}
