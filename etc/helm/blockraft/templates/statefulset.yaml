{{- if gt (int .Values.founders) (int .Values.replicas) }}
{{- fail "founders is at most replicas: a cluster is founded when all its founders run" }}
{{- end }}
{{- $scheme := ternary "HTTPS" "HTTP" (hasKey .Values.env "BLOCKRAFT_HTTP_TLS_CERT") }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "blockraft.name" . }}
  labels: {{- include "blockraft.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "blockraft.name" . }}-members
  replicas: {{ .Values.replicas }}
  ordinals: { start: 1 }
  # Founders wait for each other, so they start together. Updates go one by one; upgrade-check.yaml guards their start.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "blockraft.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "blockraft.labels" . | nindent 8 }}
      annotations:
        checksum/genesis: {{ .Values.genesis | sha256sum }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "blockraft.selector" . | nindent 14 }}
      containers:
        - name: blockraft
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [node]
          env:
            - name: BLOCKRAFT_NODE_ID
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" } }
            - { name: BLOCKRAFT_DATADIR, value: /data/node }
            - { name: BLOCKRAFT_GENESIS, value: {{ ternary "/etc/blockraft/genesis.json" "/genesis/devnet-3.json" (ne .Values.genesis "") }} }
            - { name: BLOCKRAFT_RPC_ADDR, value: "0.0.0.0:8545" }
            - { name: BLOCKRAFT_RAFT_ADDR, value: "0.0.0.0:8645" }
            - { name: BLOCKRAFT_MEMBERS, value: {{ include "blockraft.members" . | quote }} }
            - { name: BLOCKRAFT_HTTP_VHOSTS, value: {{ include "blockraft.hosts" . | quote }} }
            - { name: BLOCKRAFT_RAFT_TLS_CA, value: /certificates/ca.pem }
            - { name: BLOCKRAFT_RAFT_TLS_CERT, value: "/certificates/node-$(BLOCKRAFT_NODE_ID).pem" }
            - { name: BLOCKRAFT_RAFT_TLS_KEY, value: "/certificates/node-$(BLOCKRAFT_NODE_ID).key" }
            {{- range $name, $value := .Values.env }}
            - { name: {{ $name }}, value: {{ $value | quote }} }
            {{- end }}
          ports:
            - { name: rpc, containerPort: 8545 }
            - { name: raft, containerPort: 8645 }
          # A start reads the state, and a new member gets all of it first.
          startupProbe:
            httpGet: { path: /livez, port: rpc, scheme: {{ $scheme }} }
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: { path: /livez, port: rpc, scheme: {{ $scheme }} }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: rpc, scheme: {{ $scheme }} }
            periodSeconds: 1
            failureThreshold: 2
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tmp, mountPath: /tmp }
            - { name: certificates, mountPath: /certificates, readOnly: true }
            {{- if .Values.genesis }}
            - { name: genesis, mountPath: /etc/blockraft, readOnly: true }
            {{- end }}
      volumes:
        - { name: tmp, emptyDir: {} }
        - { name: certificates, secret: { secretName: {{ .Values.certificates | default (print (include "blockraft.name" .) "-certificates") }} } }
        {{- if .Values.genesis }}
        - { name: genesis, configMap: { name: {{ include "blockraft.name" . }}-genesis } }
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.size }} } }
