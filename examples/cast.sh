#!/usr/bin/env bash
# A transfer. If RPC_URLS names several members, it is sent to one and read from another.
set -euo pipefail
read -r -a urls <<<"${RPC_URLS:-http://127.0.0.1:8544}"
one="${urls[0]}" other="${urls[-1]}"
# The first development account. Everybody has this key.
key="${PRIVATE_KEY:-0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80}"
friend=0x000000000000000000000000000000000000dEaD

before="$(cast balance --rpc-url "$other" $friend)"
hash="$(cast send --async --rpc-url "$one" --private-key "$key" --value 1gwei $friend)"
# With the receipt, the other member has the new state, too.
echo "in block $(cast receipt --rpc-url "$other" "$hash" blockNumber)"
after="$(cast balance --rpc-url "$other" $friend)"
echo "$friend had $before wei, and has $after"
[ "$before" != "$after" ]
