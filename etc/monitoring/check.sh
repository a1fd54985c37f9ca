#!/usr/bin/env bash
# The alert rules with their tests, and the dashboard: its queries are valid, and all metrics that it and the rules name exist.
# Usage: check.sh [BLOCKRAFT]; with the program, promtool also reads a running node's metrics, at PORT.
# Needs promtool (Debian: prometheus), python3 and curl.
set -euo pipefail
binary="${1:+$(realpath "$1")}"
cd "$(dirname "$0")"

promtool check config --syntax-only prometheus.yml
promtool test rules alerts_test.yml
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
python3 - "$work/queries.yml" <<'PY'
import json, re, sys
board = json.load(open("grafana/dashboards/blockraft.json"))
queries = [target["expr"] for panel in board["panels"] for target in panel["targets"]]
rules = [{"record": f"panel:query{n}", "expr": query} for n, query in enumerate(queries)]
json.dump({"groups": [{"name": "dashboard", "rules": rules}]}, open(sys.argv[1], "w"))
help_texts = open("../../crates/pipeline/src/observe/telemetry.rs").read()
known = set(re.findall(r"^(\w+) \S.*$", help_texts.split('const HELP: &str = "\\\n')[1].split('";')[0], re.M))
known |= {f"blockraft_forwarder_{name}" for name in re.findall(r'"(\w+)"', open("../../crates/forwarder/src/telemetry.rs").read())}
named = re.findall(r"\b(?:blockraft|process)_\w+", " ".join(queries) + re.sub(r"#.*", "", open("alerts.yml").read()))
unknown = {name for name in named if re.sub(r"_bucket$", "", name) not in known}
sys.exit(f"no such metrics: {sorted(unknown)}" if unknown else 0)
PY
promtool check rules "$work/queries.yml"

[ -n "$binary" ] || exit 0
url="http://127.0.0.1:${PORT:-21945}"
"$binary" dev --silent --port "${url##*:}" --datadir "$work/data" >/dev/null 2>"$work/log" &
trap 'kill $!; wait; rm -rf "$work"' EXIT
curl -fsS --noproxy '*' --retry 20 --retry-delay 1 --retry-connrefused "$url/readyz" >/dev/null 2>&1 || { cat "$work/log" >&2; exit 1; }
curl -fsS --noproxy '*' -H 'content-type: application/json' -d '{"jsonrpc":"2.0","id":1,"method":"evm_mine"}' "$url" >/dev/null
curl -fsS --noproxy '*' "$url/metrics" | promtool check metrics
