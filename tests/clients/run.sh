#!/usr/bin/env bash
# Real clients against a real cluster: cast and forge, viem, ethers, web3.py, the examples, the live page in a browser, and web3.py's
# published provider suite; and `blockraft anvil` beside anvil.
# Usage: run.sh PATH-TO-BLOCKRAFT [STEP..] with STEP of foundry viem ethers web3py examples page failover listeners team keeping paging
# keys decoding hardhat suite anvil providers follow fees overload estimates dapp live.
#
# Packages are pinned by package-lock.json and requirements.txt and kept in the user's cache. Where they
# cannot be had the test says so and succeeds, except with CI=true, where that is a failure.
# UPDATE_EXPECT=1 rewrites the list of the suite's passes; SUITE_LOG=FILE keeps what pytest said; ANVIL_SEEDS="FIRST COUNT"
# runs other seeds of the differential test, and PROVIDER_SEEDS those of the test with faulty providers. FOLLOW_TESTS names tests
# or measurements of follow/follow.py, such as `lag` and `catch_up`. OVERLOAD=full overloads each kind of chain for a minute.
# BLOCKRAFT_TESTS=full adds the longest tests of the steps follow and overload.
# `run.sh --packages` only installs the packages, and prints their folder.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
root="$(cd "$here/../.." && pwd)"
binary="${1:?usage: run.sh PATH-TO-BLOCKRAFT [STEP..]}"
[[ $binary == /* ]] || binary="$PWD/$binary"
shift
steps=("$@")
# bin/blockraft/tests/program/clients.rs names each of these steps, too.
[ ${#steps[@]} -gt 0 ] || steps=(foundry viem ethers web3py examples page failover listeners team keeping paging keys decoding hardhat suite anvil providers follow fees overload estimates dapp live)
work="$(mktemp -d "${TMPDIR:-/tmp}/blockraft-clients-XXXXXX")"
# The processes that still run, indexed by their ids. The id of an ended one may soon belong to another program.
started=()
failed=()

# Asks a process that this script started to stop, and insists after twenty seconds.
stop() { # pid
    local rc=0 waited=0
    kill -INT "$1" 2>/dev/null || true
    while kill -0 "$1" 2>/dev/null && [ $waited -lt 200 ]; do
        sleep 0.1
        waited=$((waited + 1))
    done
    if kill -0 "$1" 2>/dev/null; then
        kill -KILL "$1"
        rc=124
    fi
    wait "$1" 2>/dev/null || rc=$?
    unset "started[$1]"
    return $rc
}
finish() {
    local pid
    for pid in ${started[@]+"${started[@]}"}; do stop "$pid" || true; done
    rm -rf "$work"
}
trap finish EXIT
trap 'exit 130' INT TERM

skipped() { printf 'SKIPPED: %s\n' "$1" | tee -a "${BLOCKRAFT_SKIP_LOG:-/dev/null}" >&2; }
unavailable() {
    skipped "the client tests need bash 5, GNU tools, Node.js 26 or later, npm, python3 and their package registries: $1"
    if [ "${CI:-}" = true ]; then
        echo "clients: a skip is a failure in CI" >&2
        exit 1
    fi
    exit 0
}
[ "${BASH_VERSINFO[0]}" -ge 5 ] || unavailable "bash is version $BASH_VERSION"

# The live page is tested in Chromium, or what is built from it.
find_browser() {
    local name
    for name in ${CHROMIUM:-} chromium chromium-browser google-chrome; do
        if CHROMIUM="$(command -v "$name")"; then
            export CHROMIUM
            return 0
        fi
    done
    steps=("${steps[@]/page/}")
    [ "${CI:-}" != true ] || failed+=("page: no chromium")
    skipped "the test of the live page needs chromium"
}

# Foundry's programs are optional packages, which npm leaves out silently if it cannot install them.
has_foundry() {
    local tool
    for tool in anvil cast forge; do compgen -G "$packages/node_modules/@foundry-rs/$tool-*/bin/$tool" >/dev/null || return 1; done
}

# Pinned packages, in a folder named after what pins them.
install_packages() {
    local tool pins staging
    for tool in node npm python3 flock sha256sum timeout; do command -v $tool >/dev/null || unavailable "no $tool"; done
    [ "$(node -p 'parseInt(process.versions.node)')" -ge 26 ] || unavailable "Node is version $(node --version)"
    pins="$(cat "$here/package-lock.json" "$here/requirements.txt" | sha256sum | cut -c1-16)"
    packages="${XDG_CACHE_HOME:-$HOME/.cache}/blockraft/clients/$pins"
    mkdir -p "$(dirname "$packages")"
    exec 9>"$packages.lock"
    flock 9
    if [ ! -e "$packages/complete" ] || ! has_foundry; then
        echo "clients: installing packages"
        rm -rf "$packages"
        mkdir -p "$packages"
        cp "$here/package.json" "$here/package-lock.json" "$packages/"
        # Not `npm ci`: the lock knows one platform's binaries, and on others npm has to add theirs.
        (cd "$packages" && npm install --ignore-scripts --no-audit --no-fund --loglevel=error) >"$work/install.log" 2>&1 \
            || { tail -n 20 "$work/install.log" >&2; unavailable "npm install failed"; }
        has_foundry || unavailable "npm has not installed Foundry for this platform"
        { python3 -m venv "$packages/venv" \
            && "$packages/venv/bin/pip" install --quiet --disable-pip-version-check -r "$here/requirements.txt"; } >"$work/install.log" 2>&1 \
            || { tail -n 20 "$work/install.log" >&2; unavailable "pip install failed"; }
        touch "$packages/complete"
    fi
    flock -u 9
}

# Sets `port` to the first of twelve RPC ports; a devnet's Raft ports are 100 higher. The coprocess holds the reservation until
# this script exits.
reserve_ports() {
    coproc PYTHONPATH="$root/tests" python3 -uc 'import support, sys; print(support.free_ports(112)); sys.stdin.read()'
    read -r port <&"${COPROC[0]}"
}

# Starts a blockraft command in the background and waits for the JSON that says it is ready.
launch() { # name, arguments..
    local name="$1" waited=0
    shift
    "$binary" "$@" -o json >"$work/$name.json" 2>"$work/$name.log" &
    launched=$!
    started[launched]=$launched
    until python3 -c 'import json,sys; json.load(open(sys.argv[1]))' "$work/$name.json" 2>/dev/null; do
        if ! kill -0 "$launched" 2>/dev/null || [ $waited -ge 600 ]; then
            echo "clients: blockraft $* did not become ready" >&2
            tail -n 40 "$work/$name.log" >&2
            exit 1
        fi
        sleep 0.1
        waited=$((waited + 1))
    done
}
# A value out of what a command printed: an expression over `it`.
told() { # name, expression
    python3 -c 'import json,sys; it = json.load(open(sys.argv[1])); print(eval(sys.argv[2]))' "$work/$1.json" "$2"
}
wants() { case " ${steps[*]} " in *" $1 "*) return 0 ;; *) return 1 ;; esac }
run_step() { # name, index of the account it spends from, command..
    local name="$1" account="$2" began=$SECONDS
    shift 2
    wants "$name" || return 0
    if (cd "$work/tests" && PRIVATE_KEY="$(told devnet "it['accounts'][$account]['privateKey']")" "$@") 9>&-; then
        echo "clients: $name ok, $((SECONDS - began)) s"
    else
        echo "clients: $name FAILED" >&2
        failed+=("$name")
    fi
}

# What examples/README.md says, one after the other. The last one starts a chain of its own.
run_examples() {
    local tools=("$packages"/node_modules/@foundry-rs/{cast,forge}-*/bin) hardhat="$packages/node_modules/.bin/hardhat"
    export PATH="${tools[0]}:${tools[1]}:$PATH" FOUNDRY_OFFLINE=true FOUNDRY_SOLC="$work/tests/solc" HARDHAT_DISABLE_TELEMETRY=true
    local run=(timeout 120)
    cd "$work/examples" && "${run[@]}" ./cast.sh && "${run[@]}" node viem.mjs && "${run[@]}" node ethers.mjs \
        && "${run[@]}" "$python" web3_transfer.py && BLOCKS=3 "${run[@]}" node listen.mjs \
        && (cd forge && "${run[@]}" forge test && "${run[@]}" forge create src/Counter.sol:Counter --broadcast \
            --rpc-url "${RPC_URLS%% *}" --private-key "$PRIVATE_KEY") \
        && (cd forge-script && "${run[@]}" forge script script/Increment.s.sol --broadcast --rpc-url "${RPC_URLS%% *}") \
        && (cd hardhat && "${run[@]}" node "$hardhat" --config offline.config.js test --network blockraft) \
        && (cd "$work/tests" && "${run[@]}" node price-feed.mjs "$binary" $((port + 9))) \
        && "${run[@]}" "$python" failover.py "$binary" $((port + 3))
}

# Runs a step that starts its own nodes.
run_alone() { # name, command..
    local name="$1" began=$SECONDS
    shift
    # The deployments of an earlier step would count as this one's.
    rm -rf "$work/tests/team/broadcast"
    if (cd "$work/tests/team" && "$@") 9>&-; then
        echo "clients: $name ok, $((SECONDS - began)) s"
    else
        failed+=("$name")
    fi
}

# Sets `contracts` to the folders of the npm packages that `blockraft-bench scale` deploys. They share its cache.
install_contracts() {
    local package folder staging
    contracts=()
    while read -r package; do
        folder="${XDG_CACHE_HOME:-$HOME/.cache}/blockraft/contracts/$(tr / - <<<"${package#@}")"
        contracts+=("$folder")
        [ ! -d "$folder" ] || continue
        mkdir -p "$(dirname "$folder")"
        staging="$(mktemp -d "$(dirname "$folder")/.tmpXXXXXX")"
        # Another run may have installed it meanwhile.
        (cd "$staging" && tar -xzf "$(npm pack --loglevel=error --ignore-scripts "$package")" && mv -T package "$folder") || true
        rm -rf "$staging"
        [ -d "$folder" ] || unavailable "npm pack $package failed"
    done < <(sed -n 's/^const .*_PACKAGE: &str = "\(.*\)";$/\1/p' "$root/bench/harness/src/workload_generator/realistic_traffic/npm_artifacts.rs")
}

run_hardhat_project() {
    cd "$work/tests/hardhat" && RPC_URLS="http://127.0.0.1:$port" HARDHAT_DISABLE_TELEMETRY=true \
        timeout 120 node "$packages/node_modules/.bin/hardhat" test mocha --network blockraft | tee hardhat.log \
        && grep -q ' 5 passing' hardhat.log
}

if [ "$(basename -- "$binary")" = --packages ]; then
    install_packages >&2
    echo "$packages"
    exit 0
fi
install_packages
# The scripts run on a copy: node finds its packages beside them, and forge writes where it stands.
mkdir "$work/tests"
cp -r "$here/." "$work/tests/"
cp -r "$root/examples" "$work/examples"
cp -r "$root/crates/rpc/ui" "$work/ui"
echo '{"type": "module"}' >"$work/ui/package.json"
ln -s "$packages/node_modules" "$work/tests/node_modules"
ln -s "$packages/node_modules" "$work/examples/node_modules"
python="$packages/venv/bin/python"
export NO_PROXY=127.0.0.1 no_proxy=127.0.0.1 PYTHONDONTWRITEBYTECODE=1 FOUNDRY_DISABLE_NIGHTLY_WARNING=1
reserve_ports

if wants foundry || wants viem || wants ethers || wants web3py || wants examples || wants page; then
    (cd "$work/tests/contracts" && "$packages"/node_modules/@foundry-rs/forge-*/bin/forge build --offline --use ../solc >"$work/forge.log" 2>&1) \
        || { cat "$work/forge.log" >&2; exit 1; }
    launch devnet devnet --nodes 3 --port $((port + 6)) --datadir "$work/devnet"
    devnet=$launched
    RPC_URLS="$(told devnet "' '.join(n['rpc'] for n in it['nodes'])")"
    CHAIN_ID="$(told devnet "int(it['chainId'])")"
    export RPC_URLS CHAIN_ID
    echo "clients: a devnet of three nodes is ready: $RPC_URLS"
    run_step foundry 0 ./foundry.sh "$binary" "$work/devnet/node-1"
    run_step viem 1 node viem.mjs
    run_step ethers 2 node ethers.mjs
    run_step web3py 3 "$python" web3py/scenario.py
    run_step examples 4 run_examples
    # The last one, because it kills the leader.
    if wants page; then
        find_browser
        PIDS="$(told devnet "' '.join(str(n['pid']) for n in it['nodes'])")"
        export PIDS
        launch keyed dev --port $((port + 9)) --datadir "$work/keyed" --test-key the-wallet-test-key
        run_step page 5 env KEYED_URL="$(told keyed "it['nodes'][0]['rpc']")" TEST_KEY=the-wallet-test-key node wallet.mjs
        stop "$launched" || failed+=("stopping dev")
        run_step page 5 node page.mjs
    fi
    [ ${#failed[@]} -eq 0 ] || tail -n 40 "$work/devnet.log" "$work"/devnet/*/node.log >&2 || true
    stop "$devnet" || { echo "clients: devnet did not stop cleanly" >&2; failed+=("stopping the devnet"); }
fi

if wants failover; then
    PATH="$PATH:/usr/sbin"
    if find_browser && [ -n "${CHROMIUM:-}" ] && command -v haproxy >/dev/null; then
        rm -f "$work/devnet.json"
        launch devnet devnet --port "$port" --block-time 0 --datadir "$work/failover"
        forge=("$packages"/node_modules/@foundry-rs/forge-*/bin)
        run_step failover 0 env PATH="${forge[0]}:$PATH" FOUNDRY_OFFLINE=true FOUNDRY_SOLC="$work/tests/solc" \
            node failover.mjs "$binary" "$work/devnet.json" "$root/etc/balancers/haproxy.cfg" $((port + 11))
        stop "$launched" || failed+=("stopping the devnet")
    else
        [ "${CI:-}" != true ] || failed+=("failover: no chromium or haproxy")
        skipped "the failover test with real clients needs chromium and haproxy"
    fi
fi

if wants listeners; then
    rm -f "$work/devnet.json"
    launch devnet devnet --port "$port" --block-time 0 --datadir "$work/listeners"
    run_step listeners 0 node listeners.mjs "$binary" "$work/devnet.json" "$python"
    stop "$launched" || failed+=("stopping the devnet")
fi

if wants team && find_browser && [ -n "${CHROMIUM:-}" ]; then
    tools=("$packages"/node_modules/@foundry-rs/{cast,forge}-*/bin)
    run_alone team env PATH="${tools[0]}:${tools[1]}:$PATH" FOUNDRY_OFFLINE=true FOUNDRY_SOLC="$work/tests/solc" \
        node team.mjs "$binary" "$root/docs/operate/shared-devnet.md" "$work/team" "$port"
fi

if wants keeping && find_browser && [ -n "${CHROMIUM:-}" ]; then
    tools=("$packages"/node_modules/@foundry-rs/{anvil,cast,forge}-*/bin)
    run_alone keeping env PATH="${tools[0]}:${tools[1]}:${tools[2]}:$PATH" FOUNDRY_OFFLINE=true FOUNDRY_SOLC="$work/tests/solc" \
        node keeping.mjs "$binary" "$work/keeping" "$port"
fi

if wants live && find_browser && [ -n "${CHROMIUM:-}" ]; then
    tools=("$packages"/node_modules/@foundry-rs/forge-*/bin)
    run_alone live env PATH="${tools[0]}:$PATH" FOUNDRY_OFFLINE=true FOUNDRY_SOLC="$work/tests/solc" node live.mjs "$binary" "$work/live" "$port"
    run_alone counter node counter.mjs "$binary" "$work/counter" "$port"
fi

if wants paging && find_browser && [ -n "${CHROMIUM:-}" ]; then
    run_alone paging node paging.mjs "$binary" "$work/paging" "$port"
fi

if wants keys && find_browser && [ -n "${CHROMIUM:-}" ]; then
    run_alone keys node keys.mjs "$binary" "$work/keys" "$port"
fi

if wants decoding; then
    install_contracts
    run_alone decoding node decoding.mjs "$binary" "$port" "${contracts[@]}"
fi

if wants dapp; then
    install_contracts
    run_alone dapp node dapp.mjs "$binary" "$work/dapp" "$port" "$packages"/node_modules/@foundry-rs/cast-*/bin/cast "${contracts[@]}"
fi

if wants hardhat; then
    launch hardhat dev --port "$port" --client-name anvil --datadir "$work/hardhat"
    run_alone hardhat run_hardhat_project
    stop "$launched" || failed+=("stopping dev")
fi

# A part of web3.py's suite on a chain of its own: its log tests want a fresh one.
suite_part() { # name, which tests
    local node
    launch "$1" dev --port $((port + 10)) --genesis "$work/suite-genesis.json" --datadir "$work/$1" --block-time 0
    node=$launched
    # Failures are expected; which tests passed is compared below.
    (cd "$work/tests/web3py" \
        && SUITE_URL="$(told "$1" "it['nodes'][0]['rpc']")" PRIVATE_KEY="$(told "$1" "it['accounts'][0]['privateKey']")" \
            "$python" -m pytest -q --tb=line -k "$2" test_suite.py) >>"$work/pytest.log" 2>&1 || true
    tail -n 1 "$work/pytest.log"
    stop "$node" || { echo "clients: dev did not stop cleanly" >&2; failed+=("stopping dev"); }
}

if wants suite; then
    began=$SECONDS
    python3 - "$root/genesis/dev.json" "$work/suite-genesis.json" <<'PY'
import json, sys
genesis = json.load(open(sys.argv[1]))
genesis["config"]["chainId"] = 131277322940537  # written into the suite's tests
json.dump(genesis, open(sys.argv[2], "w"))
PY
    expected="$here/web3py/expected_pass.txt"
    export SUITE_PASSED="$work/passed.txt"
    touch "$SUITE_PASSED"
    suite_part http "not TestWebSocket"
    suite_part websocket TestWebSocket
    LC_ALL=C sort -u -o "$SUITE_PASSED" "$SUITE_PASSED"
    [ -z "${SUITE_LOG:-}" ] || cp "$work/pytest.log" "$SUITE_LOG"
    if [ "${UPDATE_EXPECT:-}" = 1 ]; then cp "$SUITE_PASSED" "$expected"; fi
    LC_ALL=C comm -13 "$expected" "$SUITE_PASSED" | sed 's/^/clients: passes and is not pinned: /'
    missing="$(LC_ALL=C comm -23 "$expected" "$SUITE_PASSED")"
    echo "clients: web3.py suite: $(wc -l <"$SUITE_PASSED") passed, $(wc -l <"$expected") pinned, $((SECONDS - began)) s"
    if [ -n "$missing" ]; then
        cut -c1-400 "$work/pytest.log" | grep -E '^(E  |FAILED|ERROR)' | tail -n 150 >&2 || true
        tail -n 20 "$work"/{http,websocket}.log >&2
        printf 'clients: PINNED AND NOT PASSED:\n%s\n' "$missing" >&2
        failed+=("web3.py's suite")
    fi
fi

if wants anvil; then
    began=$SECONDS
    read -ra seeds <<<"${ANVIL_SEEDS:-}"
    if python3 "$here/differential/differential.py" "$packages"/node_modules/@foundry-rs/anvil-*/bin/anvil "$binary" "${seeds[@]}" 9>&-; then
        echo "clients: anvil ok, $((SECONDS - began)) s"
    else
        failed+=("the differential test")
    fi
fi

if wants providers; then
    began=$SECONDS
    read -ra seeds <<<"${PROVIDER_SEEDS:-}"
    if PYTHONPATH="$here/differential" "$python" "$work/tests/providers/providers.py" \
        "$packages"/node_modules/@foundry-rs/anvil-*/bin/anvil "$binary" "${seeds[@]}" 9>&-; then
        echo "clients: providers ok, $((SECONDS - began)) s"
    else
        failed+=("the test with faulty providers")
    fi
fi

if wants fees; then
    run_alone fees env PYTHONPATH="$root/tests" "$python" "$work/tests/fees/fees.py" "$binary"
fi

if wants estimates; then
    run_alone estimates env PYTHONPATH="$root/tests" "$python" "$work/tests/fees/estimates.py" "$binary"
fi

if wants overload; then
    run_alone overload env PYTHONPATH="$root/tests" "$python" "$work/tests/fees/overload.py" "$binary" \
        "$packages"/node_modules/@foundry-rs/cast-*/bin/cast
fi

if wants follow; then
    began=$SECONDS
    read -ra names <<<"${FOLLOW_TESTS:-}"
    if "$python" "$here/follow/follow.py" "$binary" "$packages/node_modules/@foundry-rs" "${names[@]}" 9>&-; then
        echo "clients: follow ok, $((SECONDS - began)) s"
    else
        failed+=("the tests of --follow")
    fi
fi

if [ ${#failed[@]} -gt 0 ]; then
    echo "clients: FAILED: ${failed[*]}" >&2
    exit 1
fi
echo "clients: all passed"
