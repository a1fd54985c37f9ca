{{/* HAProxy's file. Its choice of a forwarder depends on no table, so all balancers agree, also after a restart. */}}
{{- define "blockraft.haproxyConfig" -}}
{{- $forwarders := .Values.forwarders -}}
global
  log stdout format raw local0 notice
  fd-hard-limit 40000                 # two for each client; a container may allow fewer open files, or a billion
  nbthread 2

defaults
  mode http
  log global
  timeout connect 1200ms              # TCP repeats a lost first packet after 1 s, which must not move a client
  timeout client 60s
  timeout server 80s                  # a forwarder may retry for 45 s, and a receipt may take 30 s more
  timeout tunnel 1h                   # WebSocket; the nodes ping every 30 s
  timeout check 2s
{{- if include "blockraft.spreadsClients" . }}
  balance source
  hash-type consistent
{{- else }}
  balance first
{{- end }}
  retries 3
  option redispatch 1                 # each further try goes to another forwarder
  retry-on conn-failure               # nothing else: eth_sendTransaction and test methods must not reach a member twice

frontend rpc
  bind :::8544 v4v6 {{- if $forwarders.tlsSecret }} ssl crt /tls/tls.crt alpn http/1.1{{ end }}
  option idle-close-on-response       # a stopping balancer must not close a connection while its client sends a request
  # A node or an Ingress may have replaced the client's address with a private one, which would get the operators' rights.
  http-request set-header X-Forwarded-For unknown
  use_backend last_ones if { nbsrv(forwarders) eq 0 }
  default_backend forwarders

frontend metrics
  bind :::8405 v4v6
  monitor-uri /readyz
  monitor fail if { nbsrv(readiness) eq 0 }
  http-request use-service prometheus-exporter

backend forwarders
  # A forwarder that is not ready gets no new request, and finishes those that it has. Only one that fails /livez loses them.
  option httpchk
  http-check disable-on-404           # HAProxy lets a server track one that can drain only with these two lines
  default-server weight 100 on-marked-down shutdown-sessions
  {{- include "blockraft.haproxyServers" (dict "root" . "track" "health") }}

backend last_ones                     # no member is ready: reads go on
  default-server weight 100 on-marked-down shutdown-sessions
  {{- include "blockraft.haproxyServers" (dict "root" . "track" "liveness") }}

# The remaining backends only send probes. If a Service is new or leads to a lost pod, the node's connection tracking misroutes a probe's
# source port for two minutes. A request or a later probe from that port would hang, and clients would leave a healthy forwarder.
# Each backend therefore goes through a range of its own, which takes more than three minutes. A reload starts it from the beginning.
backend health
  option httpchk
  http-check disable-on-404
  http-check connect default
  http-check send meth GET uri /livez ver HTTP/1.1 hdr Host localhost
  http-check expect status 200
  http-check connect default
  http-check send meth GET uri /readyz ver HTTP/1.1 hdr Host localhost hdr x-blockraft-own-readiness 1
  http-check expect error-status L7OKC status 200
  default-server check inter 500ms fall 2 rise 2 source "${POD_IP}:61000-61900"
  {{- include "blockraft.haproxyServers" (dict "root" .) }}

backend liveness
  option httpchk GET /livez
  default-server check inter 500ms fall 2 rise 2 source "${POD_IP}:62000-62900"
  {{- include "blockraft.haproxyServers" (dict "root" .) }}

backend readiness                     # the pod's probe and the alerts read it
  option httpchk
  http-check send meth GET uri /readyz ver HTTP/1.1 hdr Host localhost hdr x-blockraft-own-readiness 1
  default-server check inter 500ms fall 2 rise 2 source "${POD_IP}:63000-63900"
  {{- include "blockraft.haproxyServers" (dict "root" .) }}
{{- end -}}

{{/* A server for each forwarder. With `track`, it has the state of its namesake in that backend. */}}
{{- define "blockraft.haproxyServers" -}}
{{- range $id := untilStep 1 (int (add1 .root.Values.forwarders.replicas)) 1 }}
  server forwarder{{ $id }} {{ include "blockraft.forwarderName" $.root }}-{{ $id }}:8544 id {{ $id }}
  {{- with $.track }} track {{ . }}/forwarder{{ $id }}{{ end }}
{{- end }}
{{- end -}}

{{/*
The command of a balancer. HAProxy takes over the shell's process, and reloads when Kubernetes has renewed the certificate.
The trap lets a stop signal end the wait for DNS, because a container's first process ignores the signals that it does not handle.
*/}}
{{- define "blockraft.haproxyScript" -}}
trap 'exit 1' USR1 TERM
# HAProxy uses source ports only with a specific address. A dual-stack pod has two, so choose the one in the IP family of the Services.
until addresses="$(getent ahosts {{ include "blockraft.forwarderName" . }}-1)"; do
    echo "waiting for the address of the Service {{ include "blockraft.forwarderName" . }}-1; check the cluster's DNS if this persists"
    sleep 1
done
for own in "${POD_IPS%,*}" "${POD_IPS#*,}"; do
    case "$own ${addresses%% *}" in
        *.*" "*.* | *:*" "*:*) export POD_IP="$own" ;;
    esac
done
: "${POD_IP:?this pod has no address in the IP family of the Services}"
{{ if .Values.forwarders.tlsSecret -}}
loaded="$(cksum </tls/tls.crt)"
while sleep 10; do
    current="$(cksum </tls/tls.crt)"
    [ "$current" = "$loaded" ] || kill -USR2 $$
    loaded="$current"
done &
{{ end -}}
exec haproxy -W -db -f /balancer/haproxy.cfg
{{- end -}}
