{{- /* An upgrade with --reuse-values from a chart without forwarders has no such value. */}}
{{- if (.Values.forwarders).enabled }}
{{- include "blockraft.checkForwarders" . }}
{{- $name := include "blockraft.name" . }}
{{- $forwarders := .Values.forwarders }}
{{- $podName := include "blockraft.forwarderName" . }}
{{- /* A forwarder stays with the cluster that it has found, so it must restart after a recovery, which changes the name. */}}
{{- $annotations := dict "checksum/cluster-name" ((.Values.env).BLOCKRAFT_CLUSTER_NAME | default "" | toJson | sha256sum) }}
{{- range $key, $value := $forwarders.podAnnotations }}{{ $_ := set $annotations $key $value }}{{ end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $podName }}
  labels: {{- include "blockraft.forwarderLabels" . | nindent 4 }}
spec:
  {{- /* A forwarder does not start without a member to list. */}}
  replicas: {{ ternary $forwarders.replicas 0 (gt (int .Values.replicas) 0) }}
  # The balancers choose a forwarder by its number.
  serviceName: {{ $podName }}
  ordinals: { start: 1 }
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "blockraft.forwarderSelector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "blockraft.forwarderLabels" . | nindent 8 }}
      annotations: {{- include "blockraft.strings" $annotations | nindent 8 }}
    spec:
      {{- include "blockraft.placement" . | nindent 6 }}
      # After the drain, running requests get 30 s, and those that arrive meanwhile another 30 s.
      terminationGracePeriodSeconds: {{ add $forwarders.drainSeconds 65 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "blockraft.forwarderSelector" . | nindent 14 }}
      containers:
        - name: forwarder
          {{- include "blockraft.image" . | nindent 10 }}
          args: [forward]
          env: {{- include "blockraft.forwarderEnv" . | nindent 12 }}
          ports:
            - { name: rpc, containerPort: 8544 }
          livenessProbe:
            httpGet: { path: /livez, port: rpc }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # With the header, a forwarder stays ready during an election.
          readinessProbe:
            httpGet:
              path: /readyz
              port: rpc
              httpHeaders: [{ name: x-blockraft-own-readiness, value: "1" }]
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 5
          resources: {{- toYaml ($forwarders.resources | default dict) | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
---
# One forwarder at a time. An unready one serves no new client, and so does not hold up the drain of its node.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $podName }}
  labels: {{- include "blockraft.forwarderLabels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "blockraft.forwarderSelector" . | nindent 6 }}
{{- range $id := untilStep 1 (int (add1 $forwarders.replicas)) 1 }}
---
# For balancers: an IP address of one forwarder that outlives its pod.
apiVersion: v1
kind: Service
metadata:
  name: {{ $podName }}-{{ $id }}
  labels: {{- include "blockraft.forwarderLabels" $ | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector:
    {{- include "blockraft.forwarderSelector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $podName }}-{{ $id }}
  ports:
    - { name: rpc, port: 8544, targetPort: rpc }
{{- end }}
{{- range $id := untilStep 1 (int (add1 .Values.replicas)) 1 }}
---
# For forwarders: an IP address of one member that outlives its pod. DNS caches a pod's own address for longer than a rolling
# upgrade may take, so the forwarders would lose all members.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-member-{{ $id }}
  labels: {{- include "blockraft.partLabels" (dict "root" $ "name" "blockraft-member-address") | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector:
    {{- include "blockraft.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $id }}
  ports:
    - { name: rpc, port: 8545, targetPort: rpc }
{{- end }}
{{- end }}
