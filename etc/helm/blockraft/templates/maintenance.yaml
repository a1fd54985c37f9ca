{{- /* The image has no shell, so a command that needs a stopped member's disk runs in a pod of its own. */}}
{{- with .Values.maintenance }}
{{- $name := include "blockraft.name" $ }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-maintenance
spec:
  restartPolicy: Never
  {{- include "blockraft.placement" $ | nindent 2 }}
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: blockraft
      {{- include "blockraft.image" $ | nindent 6 }}
      args: {{ required "maintenance.command is the command line after `blockraft`" .command | splitList " " | compact | toJson }}
      env:
        - { name: BLOCKRAFT_DATADIR, value: /data/node }
      stdin: true
      stdinOnce: true
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: data, mountPath: /data }
        - { name: tmp, mountPath: /tmp }
  volumes:
    - { name: data, persistentVolumeClaim: { claimName: data-{{ $name }}-{{ .member | default 1 | int }} } }
    - { name: tmp, emptyDir: {} }
{{- end }}
