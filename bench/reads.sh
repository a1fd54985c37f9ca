#!/usr/bin/env bash
# Compares cheap reads of `blockraft dev` and anvil. Prints requests per second over 16 connections, as medians of three alternating runs.
# Usage: reads.sh BLOCKRAFT ANVIL. Needs wrk and curl. PORT is the first of three ports.
# If nginx is installed, it serves a constant response, which shows the highest rate that any server can reach on this machine.
set -euo pipefail
ours="${PORT:-21845}" theirs=$((${PORT:-21845} + 1)) constant=$((${PORT:-21845} + 2))
ports=("$ours" "$theirs")
work="$(mktemp -d)"
trap 'kill $(jobs -p); wait; rm -rf "$work"' EXIT
"${1:?usage: reads.sh BLOCKRAFT ANVIL}" dev --silent --port "$ours" --datadir "$work/data" >/dev/null &
# With any RUST_LOG, anvil logs every call.
env -u RUST_LOG "${2:?usage: reads.sh BLOCKRAFT ANVIL}" --silent --port "$theirs" &
if command -v nginx >/dev/null; then
    cat >"$work/nginx.conf" <<CONF
daemon off; worker_processes auto; pid $work/nginx.pid; events {}
http {
    access_log off; keepalive_requests 10000000;
    $(printf "%s_temp_path $work; " client_body proxy fastcgi uwsgi scgi)
    server { listen 127.0.0.1:$constant reuseport; return 200 '{"result":"0x0"}'; }
}
CONF
    nginx -e stderr -c "$work/nginx.conf" &
    ports+=("$constant")
fi

measure() { # method, parameters
    local body="{\"jsonrpc\":\"2.0\",\"id\":1,\"method\":\"$1\",\"params\":$2}" port rates=()
    echo "wrk.method = 'POST'; wrk.headers['Content-Type'] = 'application/json'; wrk.body = '$body'" >"$work/call.lua"
    for port in "${ports[@]}" "${ports[@]}" "${ports[@]}"; do
        curl -s --retry 5 --retry-connrefused --json "$body" "http://127.0.0.1:$port" | grep -q '"result"'
        wrk -t1 -c16 -d2s -s "$work/call.lua" "http://127.0.0.1:$port" | awk '/^Requests/ { print $2 }' >>"$work/$1-$port"
    done
    for port in "${ports[@]}"; do rates+=("$(sort -n "$work/$1-$port" | sed -n 2p)"); done
    awk '{ printf "%-24s blockraft %6d/s  anvil %6d/s  %.2fx", $1, $2, $3, $2 / $3 }
        { print $4 ? sprintf("  constant answer %.2fx", $4 / $3) : "" }' <<<"$1 ${rates[*]}"
}
measure eth_blockNumber '[]'
measure eth_getBalance '["0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266","latest"]'
measure eth_getBlockByNumber '["latest",false]'
