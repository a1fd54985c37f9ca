#!/usr/bin/env bash
# Compares three members with and without TLS on 100,000 transfers. Prints the median rates of TURNS alternating runs (default 9).
# Usage: tls.sh FOLDER. FOLDER contains blockraft and blockraft-bench. PORT is the first of six ports.
set -euo pipefail
PATH="$(realpath "${1:?usage: tls.sh FOLDER}"):$PATH"
genesis="$(realpath "$(dirname "$0")/../genesis/devnet-3.json")" port="${PORT:-21845}"
work="$(mktemp -d)"
pids=()
stop() {
    [ ${#pids[@]} = 0 ] || { kill "${pids[@]}"; wait "${pids[@]}"; }
    pids=()
}
trap 'stop; rm -rf "$work"' EXIT
cd "$work"
blockraft cluster ca --dir . >/dev/null
blockraft cluster cert --dir . --node-id 1,2,3 >/dev/null
blockraft-bench gen --count 100000 --out load.ndjson
rpc() { echo "127.0.0.1:$((port + $1 - 1))"; }
raft() { echo "127.0.0.1:$((port + $1 + 2))"; }
members="$(for id in 1 2 3; do echo "$id=$(raft $id)/$(rpc $id)"; done | paste -sd,)"

measure() { # tls or plain
    local id tls=() urls=()
    for id in 1 2 3; do
        [ "$1" = plain ] || tls=(--raft-tls-ca ca.pem --raft-tls-cert "node-$id.pem" --raft-tls-key "node-$id.key")
        RUST_LOG=off blockraft node --genesis "$genesis" --node-id $id --datadir "data-$id" --members "$members" \
            --raft-addr "$(raft $id)" --rpc-addr "$(rpc $id)" --block-time 0.1 --drain 0 "${tls[@]}" &
        pids+=($!)
        urls+=(--rpc-url "http://$(rpc $id)")
    done
    for id in 1 2 3; do curl -fs --retry 20 --retry-delay 1 --retry-connrefused "http://$(rpc $id)/readyz" >/dev/null; done
    blockraft-bench send --file load.ndjson --batch 100 --connections 8 "${urls[@]}" \
        | awk '$1 == "included" { print $2 + 0 }' | tee -a "$1" | sed "s/^/$1 /"
    stop
    rm -rf data-*
}
turns="${TURNS:-9}"
# Each goes first in every other turn: a machine slows down or recovers over minutes.
for turn in $(seq "$turns"); do
    if ((turn % 2)); then measure plain; measure tls; else measure tls; measure plain; fi
done
median() { sort -n "$1" | sed -n "$(((turns + 1) / 2))p"; }
awk '{ printf "TLS %d/s, plain %d/s: %.2fx\n", $1, $2, $1 / $2 }' <<<"$(median tls) $(median plain)"
