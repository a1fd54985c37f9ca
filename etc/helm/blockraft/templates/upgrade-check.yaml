{{- /* A StatefulSet replaces its highest outdated pod even while a lower one is down, and does not ask the disruption budget. */}}
{{- $name := include "blockraft.name" . }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" .Values.founders }}
# Fails `helm upgrade` and `helm rollback` unless every member is ready. `--no-hooks` skips it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-all-ready
  labels: {{- include "blockraft.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  activeDeadlineSeconds: 240
  # The pod has none of the members' labels, so that no service leads to it.
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        {{- range $i := untilStep 1 (int (add1 (min $running .Values.replicas))) 1 }}
        - name: member-{{ $i }}
          image: "{{ $.Values.image.repository }}:{{ $.Values.image.tag | default $.Chart.AppVersion }}"
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args: [status, --ready, --rpc, "http://{{ $name }}-{{ $i }}.{{ $name }}-members:8545"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
