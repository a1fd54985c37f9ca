{{- /*
The cluster address: HAProxy before the forwarders. A Service's own affinity forgets clients, because kube-proxy remembers only 100 for each pod.
These objects have the name and the selector with which the chart of 0.8.0 ran forwarders. An upgrade therefore replaces those one at a time,
and they keep serving if no balancer becomes ready.
*/}}
{{- if (.Values.forwarders).enabled }}
{{- include "blockraft.checkForwarders" . }}
{{- $name := include "blockraft.name" . }}
{{- $forwarders := .Values.forwarders }}
{{- $files := dict "haproxy.cfg" (print (include "blockraft.haproxyConfig" .) "\n") "run.sh" (print (include "blockraft.haproxyScript" .) "\n") }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-forwarders
  labels: {{- include "blockraft.balancerLabels" . | nindent 4 }}
data: {{- toYaml $files | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-forwarders
  labels: {{- include "blockraft.balancerLabels" . | nindent 4 }}
spec:
  replicas: {{ ternary $forwarders.balancers.replicas 0 (and (gt (int .Values.replicas) 0) (gt (int $forwarders.replicas) 0)) }}
  # A balancer stops only once its successor has been ready for a while.
  minReadySeconds: 5
  strategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  selector:
    matchLabels: {{- include "blockraft.balancerSelector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "blockraft.balancerLabels" . | nindent 8 }}
      {{- $annotations := dict "checksum/files" (toJson $files | sha256sum) }}
      {{- range $key, $value := $forwarders.balancers.podAnnotations }}{{ $_ := set $annotations $key $value }}{{ end }}
      annotations: {{- include "blockraft.strings" $annotations | nindent 8 }}
    spec:
      {{- include "blockraft.placement" . | nindent 6 }}
      # After the drain, a running request may take 80 s.
      terminationGracePeriodSeconds: {{ add $forwarders.drainSeconds 85 }}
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
            matchLabels: {{- include "blockraft.balancerSelector" . | nindent 14 }}
          # Counting the pods that a rollout replaces could leave all new ones on one node.
          matchLabelKeys: [pod-template-hash]
      containers:
        - name: balancer
          image: {{ quote $forwarders.balancers.image }}
          command: [sh, /balancer/run.sh]
          env:
            - name: POD_IPS
              valueFrom: { fieldRef: { fieldPath: status.podIPs } }
          ports:
            - { name: rpc, containerPort: 8544 }
            - { name: metrics, containerPort: 8405 }
          # The image's stop signal closes the port at once, and lets running requests finish.
          lifecycle:
            preStop:
              exec: { command: [sleep, {{ include "blockraft.text" $forwarders.drainSeconds | quote }}] }
          livenessProbe:
            tcpSocket: { port: metrics }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            # HAProxy takes a forwarder for ready until it has probed it.
            initialDelaySeconds: 3
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 5
          resources: {{- toYaml ($forwarders.balancers.resources | default dict) | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: balancer, mountPath: /balancer, readOnly: true }
            {{- if $forwarders.tlsSecret }}
            - { name: tls, mountPath: /tls, readOnly: true }
            {{- end }}
      volumes:
        - { name: balancer, configMap: { name: {{ $name }}-forwarders } }
        {{- with $forwarders.tlsSecret }}
        - name: tls
          secret:
            secretName: {{ quote . }}
            # HAProxy finds the key by the name of the certificate's file.
            items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.crt.key }]
        {{- end }}
---
# One balancer at a time. An unready one serves no new client, and so does not hold up the drain of its node.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-forwarders
  labels: {{- include "blockraft.balancerLabels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "blockraft.balancerSelector" . | nindent 6 }}
---
# For clients: ready balancers only.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-forwarders
  labels: {{- include "blockraft.balancerLabels" . | nindent 4 }}
  {{- with $forwarders.service.annotations }}
  annotations: {{- include "blockraft.strings" . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $forwarders.service.type }}
  {{- if and (include "blockraft.spreadsClients" .) (ne $forwarders.service.type "ClusterIP") }}
  # Otherwise the balancers would see the address of whichever node a connection has reached.
  externalTrafficPolicy: Local
  {{- end }}
  {{- $affinity := $forwarders.service.sessionAffinity | default (ternary "None" "ClientIP" (eq $forwarders.service.type "LoadBalancer")) }}
  sessionAffinity: {{ $affinity }}
  {{- if eq $affinity "ClientIP" }}
  # The longest that Kubernetes allows. Only new connections renew it, and a client may keep one open for hours.
  sessionAffinityConfig: { clientIP: { timeoutSeconds: 86400 } }
  {{- end }}
  selector: {{- include "blockraft.balancerSelector" . | nindent 4 }}
  ports:
    - { name: rpc, port: {{ $forwarders.service.port }}, targetPort: rpc }
{{- end }}
