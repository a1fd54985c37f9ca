#!/usr/bin/env bash
# docker-compose.yml against a real engine: upgrades from the volumes of earlier releases, a devnet with forge and test methods,
# a failover, a restart, a fork, a streamed backup that is restored into new volumes, and a recovery.
#
# Usage: compose-check.sh [BLOCKRAFT]; by default target/release/blockraft (CARGO_TARGET_DIR is honoured). The image is built around
# that program. BLOCKRAFT_PREVIOUS names the program of the previous release. Needs root and an engine: DOCKER_HOST if set, or
# dockerd, which runs in a network namespace of its own. Skipped parts are printed, and appended to BLOCKRAFT_SKIP_LOG.
set -euo pipefail
cd "$(dirname "$0")/.."

binary="${1:-${CARGO_TARGET_DIR:-target}/release/blockraft}"
releases="${XDG_CACHE_HOME:-$HOME/.cache}/blockraft/releases"
compose_file=docker-compose.yml
work="$(mktemp -d "${TMPDIR:-/tmp}/blockraft-compose-XXXXXX")"
namespace="blockraft-$$"
project="blockraftcheck$$"
daemon=""
inside=()
# Overrides a value from the shell or from .env with the name that the Compose files of earlier releases use.
export BLOCKRAFT_IMAGE=blockraft:local

skipped() {
    printf 'SKIPPED: container check: %s\n' "$1" | tee -a "${BLOCKRAFT_SKIP_LOG:-/dev/null}" >&2
}
skip() {
    skipped "$1"
    exit 0
}
fail() {
    printf 'compose-check: FAILED: %s\n' "$1" >&2
    compose ps >&2 2>/dev/null || true
    compose logs --tail=30 >&2 2>/dev/null || true
    exit 1
}
compose() { "${inside[@]}" docker-compose -p "$project" -f "$compose_file" "$@"; }
engine() { "${inside[@]}" docker "$@"; }
finish() {
    if [ -n "$daemon" ] || [ -n "${DOCKER_HOST:-}" ]; then
        engine rm -f "$project-dev" "$project-volume" >/dev/null 2>&1 || true
        compose --profile fork --profile load down --volumes --timeout 10 >/dev/null 2>&1 || true
    fi
    if [ -n "$daemon" ]; then
        kill "$daemon" 2>/dev/null || true
        wait "$daemon" 2>/dev/null || true
        ip netns delete "$namespace" 2>/dev/null || true
    fi
    rm -rf "$work" 2>/dev/null || true
}
trap finish EXIT
trap 'exit 130' INT TERM

[ -x "$binary" ] || skip "no $binary: build it first (cargo build --release)"
if [ -z "${DOCKER_HOST:-}" ]; then
    [ "$(id -u)" = 0 ] || skip "starting an engine needs root"
    for tool in dockerd docker-compose iptables ip; do
        command -v $tool >/dev/null || skip "no $tool (Debian: docker.io docker-compose iptables iproute2)"
    done
    # Its own network namespace: its firewall rules and published ports meet nobody else's.
    ip netns add "$namespace" 2>"$work/netns.log" || skip "no network namespace: $(cat "$work/netns.log")"
    inside=(nsenter "--net=/run/netns/$namespace")
    "${inside[@]}" ip link set lo up
    "${inside[@]}" dockerd --data-root "$work/data" --exec-root "$work/exec" --pidfile "$work/pid" \
        -H "unix://$work/docker.sock" >"$work/dockerd.log" 2>&1 &
    daemon=$!
    export DOCKER_HOST="unix://$work/docker.sock"
    for _ in $(seq 100); do
        if docker info >/dev/null 2>&1; then break; fi
        kill -0 "$daemon" 2>/dev/null || break
        sleep 0.2
    done
    docker info >/dev/null 2>&1 || { daemon_says="$(tail -n 3 "$work/dockerd.log")"; skip "dockerd does not start here: $daemon_says"; }
fi

# Asks a node, or as node 0 the cluster address; prints the result as JSON.
call() { # node, method, parameters
    "${inside[@]}" python3 - "$((8544 + $1))" "$2" "$3" <<'PY'
import json, sys, urllib.request
body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": sys.argv[2], "params": json.loads(sys.argv[3])}).encode()
request = urllib.request.Request(f"http://127.0.0.1:{sys.argv[1]}", body, {"content-type": "application/json"})
answer = json.load(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=5))
if "error" in answer:
    sys.exit(answer["error"]["message"])
print(json.dumps(answer["result"]))
PY
}
until_true() { # what, seconds, command..
    local what="$1" deadline=$((SECONDS + $2))
    shift 2
    until "$@" 2>/dev/null; do
        [ $SECONDS -lt $deadline ] || fail "$what, within the time given"
        sleep 0.3
    done
}
container() { compose ps -q "node$1"; }
healthy() { [ "$(engine inspect -f '{{.State.Health.Status}}' "$(container "$1")")" = healthy ]; }
height() { printf '%d\n' "$(call "$1" eth_blockNumber '[]' | tr -d '"')"; }
reaches() { [ "$(height "$1")" -ge "$2" ]; }
leader() { call "$1" blockraft_status '[]' | python3 -c 'import json,sys; s=json.load(sys.stdin); print((s.get("cluster") or s)["leader"] or "")'; }
other_leader() { local now; now="$(leader "$1")" && [ -n "$now" ] && [ "$now" != "$2" ]; }
# 12,345 wei from the first development account to 0xc0ffe, nonce 0, chain 1337; signed once, good on any fresh chain.
signed=0xf8688085174876e8008252089400000000000000000000000000000000000c0ffe82303980820a96a0edeee3be512ed4b65804753a760eea5599f83d588c468573cdcfbaf16a8ddec9a02349a97bdf90de1817ea167fa411f4d1962cd895579d18a5dd1b70de2762fe1b
arrived() { [ "$(call "$1" eth_getBalance '["0x00000000000000000000000000000000000c0ffe", "latest"]')" = '"0x3039"' ]; }
quietly() { # what, command..
    "${@:2}" >"$work/step.log" 2>&1 || { cat "$work/step.log" >&2; fail "$1"; }
}
start_all() {
    quietly "compose up" compose up -d --no-build
    for node in 1 2 3; do until_true "node$node healthy" 60 healthy $node; done
}
member() { compose exec -T node1 /blockraft member "$@"; }
# The steps of docs/operate/containers.md after a restore or a recovery of node1.
add_others() {
    quietly "compose up" compose up -d --no-build
    until_true "node1 healthy" 60 healthy 1
    for node in 2 3; do quietly "member add $node" member add "$node=node$node:8645/node$node:8545"; done
    for node in 2 3; do until_true "node$node healthy" 60 healthy $node; done
    until_true "member promote" 30 member promote 2 3 >/dev/null
    for node in 1 2 3; do until_true "the transfer on node$node" 10 arrived $node; done
}

# Starts this build on the volumes of an earlier release.
upgrade_and_check() { # command that checks the rules of one node
    quietly "the image" etc/image.sh "$binary" blockraft:local
    start_all
    for node in 1 2 3; do
        until_true "the transfer on node$node after the upgrade" 10 arrived $node
        "$1" $node
    done
    quietly "compose down" compose down --volumes
}
check_recorded_volumes() { # commit, command that checks the rules of one node
    echo "compose-check: recorded volumes of release $1 keep their chain and its rules"
    tar --zstd -xf "tests/compat/$1/compose/volumes.tar.zst" -C "$work"
    quietly "the image" etc/image.sh "$binary" blockraft:local
    for node in 1 2 3; do
        quietly "the volume of node$node" engine create --name "$project-volume" -v "${project}_node$node:/data" blockraft:local
        tar --owner=65532 --group=65532 --numeric-owner -c -C "$work/node$node" . | engine cp - "$project-volume:/data"
        engine rm "$project-volume" >/dev/null
    done
    upgrade_and_check "$2"
}
check_upgrade() { # commit, program, command that checks the rules of one node
    local sources="$work/$1"
    mkdir "$sources"
    if [ ! -x "$2" ]; then
        skipped "the upgrade from $1 needs its program: run tests/compat/build-release.sh $1"
        return
    elif ! git archive "$1" 2>/dev/null | tar -x -C "$sources"; then
        skipped "the upgrade from $1: this checkout lacks that commit"
        return
    fi
    echo "compose-check: volumes of release $1 keep their chain and its rules"
    quietly "the image of $1" "$sources/etc/image.sh" "$2" blockraft:local
    compose_file="$sources/docker-compose.yml" start_all
    call 2 eth_sendRawTransaction "[\"$signed\"]" >/dev/null || fail "release $1 refused a transfer"
    until_true "the transfer on release $1" 10 arrived 2
    upgrade_and_check "$3"
}
has_no_test_methods() {
    ! call "$1" evm_snapshot '[]' 2>/dev/null || fail "node$1 has gained test methods"
    [ "$(call "$1" eth_accounts '[]')" = '[]' ] || fail "node$1 has gained unlocked accounts"
    compose logs "node$1" 2>&1 | grep "keeps its rules" >/dev/null || fail "node$1 does not say that it keeps its rules"
}
has_test_methods() { call "$1" evm_snapshot '[]' >/dev/null || fail "node$1 has lost its test methods"; }
check_recorded_volumes aead74f has_no_test_methods
check_upgrade b5742d60 "${BLOCKRAFT_PREVIOUS:-$releases/blockraft-b5742d60}" has_test_methods

echo "compose-check: three nodes start from the image that BLOCKRAFT_IMAGE names"
BLOCKRAFT_IMAGE=blockraft:prebuilt
quietly "the image" etc/image.sh "$binary" "$BLOCKRAFT_IMAGE"
start_all
for node in 1 2 3; do
    [ "$(engine inspect -f '{{.Config.Image}}' "$(container $node)")" = "$BLOCKRAFT_IMAGE" ] || fail "node$node runs another image"
    [ "$(engine inspect -f '{{.Config.User}}' "$(container $node)")" = 65532:65532 ] || fail "node$node runs as root"
    until_true "node$node makes blocks" 20 reaches $node 2
done

echo "compose-check: probes and metrics"
for path in livez readyz metrics; do
    "${inside[@]}" python3 -c 'import sys,urllib.request as u; u.build_opener(u.ProxyHandler({})).open(sys.argv[1], timeout=5)' \
        "http://127.0.0.1:8546/$path" || fail "/$path of node2"
done

echo "compose-check: a transfer sent to one node is seen on the others"
call 2 eth_sendRawTransaction "[\"$signed\"]" >/dev/null || fail "node2 refused a transfer"
for node in 1 2 3; do until_true "the transfer on node$node" 10 arrived $node; done

echo "compose-check: a snapshot, a transfer from an unlocked account, and a revert"
snapshot="$(call 1 evm_snapshot '[]')"
sender="$(call 3 eth_accounts '[]' | cut -d'"' -f4)"
call 3 eth_sendTransaction "[{\"from\": \"$sender\", \"to\": \"0x00000000000000000000000000000000000c0ffe\", \"value\": \"0x1\"}]" >/dev/null
changed() { [ "$(call "$1" eth_getBalance '["0x00000000000000000000000000000000000c0ffe", "latest"]')" = '"0x303a"' ]; }
until_true "the second transfer" 10 changed 2
[ "$(call 2 evm_revert "[$snapshot]")" = true ] || fail "evm_revert"
for node in 1 2 3; do until_true "the revert on node$node" 10 arrived $node; done

packages="$(tests/clients/run.sh --packages 2>/dev/null || true)"
if [ -n "$packages" ]; then
    echo "compose-check: forge script deploys"
    mkdir "$work/forge"
    cp -r tests/clients/contracts tests/clients/solc "$work/forge/"
    ln -s "$packages/node_modules" "$work/forge/node_modules"
    forge_script() (
        cd "$work/forge/contracts"
        PRIVATE_KEY=0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80 NO_PROXY=127.0.0.1 "${inside[@]}" \
            "$packages"/node_modules/@foundry-rs/forge-*/bin/forge script --offline --use ../solc --broadcast \
            --rpc-url http://127.0.0.1:8547 script/Deploy.s.sol:Deploy
    )
    quietly "forge script" forge_script
    has_deployed() { [ "$(call "$1" eth_getTransactionCount '["0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266", "latest"]')" = '"0x5"' ]; }
    until_true "the four transactions of the script" 10 has_deployed 1
else
    skipped "forge script: the client packages cannot be installed"
fi

echo "compose-check: other containers call the node"
address="$(engine inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$(container 1)")"
call_by_name() { engine run --rm --network "${project}_cluster" --add-host "$1:$address" "$BLOCKRAFT_IMAGE" status --rpc "http://$1:8545"; }
quietly "a call to host.docker.internal" call_by_name host.docker.internal
! call_by_name page.example.org >/dev/null 2>&1 || fail "a name that strangers can register is accepted"
quietly "the profile load" compose --profile load run --rm load load --tps 20 --seconds 2 --rpc http://node1:8545,http://node2:8545

echo "compose-check: the health check follows the container's flags"
quietly "docker run dev" engine run -d --name "$project-dev" -p 127.0.0.1:8550:9000 "$BLOCKRAFT_IMAGE" dev --port 9000
dev_is_healthy() { [ "$(engine inspect -f '{{.State.Health.Status}}' "$project-dev")" = healthy ]; }
until_true "dev healthy" 60 dev_is_healthy
call 6 eth_chainId '[]' >/dev/null || fail "dev is healthy, but its published port is closed"
engine rm -f -v "$project-dev" >/dev/null

echo "compose-check: the cluster address and a filter survive node1"
filter="$(call 1 eth_newBlockFilter '[]')"
first=$(($(height 1) + 1))
until_true "a block for the filter" 20 reaches 0 $first
quietly "compose kill" compose kill node1
arrived 0 || fail "the cluster address does not serve without node1"
block_hash="$(call 0 eth_getBlockByNumber "[\"$(printf '0x%x' $first)\", false]" | python3 -c 'import json,sys; print(json.load(sys.stdin)["hash"])')"
filter_reports() { call 0 eth_getFilterChanges "[$filter]" | grep "$block_hash" >/dev/null; }
until_true "the filter of node1" 10 filter_reports
until_true "a healthy cluster address" 20 compose exec -T rpc /blockraft health
start_all

echo "compose-check: the leader is killed"
old="$(leader 1)"
[ -n "$old" ] || fail "no leader"
survivor=$((old % 3 + 1))
engine kill "$(container "$old")" >/dev/null
until_true "another leader" 20 other_leader "$survivor" "$old"
after=$(($(height "$survivor") + 4))
until_true "blocks after the failover" 20 reaches "$survivor" "$after"
compose start "node$old" >/dev/null 2>&1
until_true "node$old healthy again" 60 healthy "$old"
until_true "node$old caught up" 30 reaches "$old" "$(height "$survivor")"
common="$(printf '"0x%x"' "$after")"
[ "$(call "$old" eth_getBlockByNumber "[$common, false]")" = "$(call "$survivor" eth_getBlockByNumber "[$common, false]")" ] \
    || fail "block $after differs between node$old and node$survivor"

echo "compose-check: all stop, all start, one chain"
before="$(height "$survivor")"
began=$SECONDS
compose stop >/dev/null 2>&1
[ $((SECONDS - began)) -lt 25 ] || fail "stopping took $((SECONDS - began)) s"
for node in 1 2 3; do
    code="$(engine inspect -f '{{.State.ExitCode}}' "$(engine ps -aq --filter "label=com.docker.compose.service=node$node" --filter "label=com.docker.compose.project=$project")")"
    [ "$code" = 0 ] || fail "node$node exited with $code"
done
compose start >/dev/null 2>&1
for node in 1 2 3; do
    until_true "node$node after the restart" 60 reaches $node "$before"
    until_true "the transfer on node$node after the restart" 10 arrived $node
done

echo "compose-check: a fork of that chain"
FORK_URL=http://node1:8545 TEST_KEY=key-of-the-check compose --profile fork up -d --no-build --no-deps fork >"$work/fork.log" 2>&1 \
    || { cat "$work/fork.log" >&2; fail "compose up of the fork"; }
# Its second member is at port 9546.
until_true "the transfer on the fork" 60 arrived 1002
call 1002 evm_mine '[]' 2>"$work/guest.log" && fail "the fork serves a test method without the key"
grep -q "test key" "$work/guest.log" || fail "the fork refuses a test method for another reason: $(cat "$work/guest.log")"

quietly "stop of the fork" compose --profile fork rm --stop --force fork

echo "compose-check: a streamed backup is restored into new volumes"
compose exec -T node1 /blockraft snapshot save - >"$work/chain.snap" 2>"$work/save.log" || { cat "$work/save.log" >&2; fail "snapshot save"; }
quietly "snapshot verify" compose run --rm -T --no-deps node1 snapshot verify - <"$work/chain.snap"
quietly "compose down" compose down --volumes
export FOUNDERS=
quietly "snapshot restore" compose run --rm -T node1 snapshot restore - --member 1=node1:8645/node1:8545 <"$work/chain.snap"
add_others
for node in 1 3; do call $node evm_mine '[]' >/dev/null || fail "node$node of the restored chain has no test methods"; done

echo "compose-check: the last member is recovered"
quietly "compose down" compose down
quietly "removal of two volumes" engine volume rm "${project}_node2" "${project}_node3"
quietly "recover" compose run --rm -T node1 recover --force-new-cluster
add_others

echo "compose-check: passed in $SECONDS s"
