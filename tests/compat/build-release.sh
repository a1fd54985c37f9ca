#!/usr/bin/env bash
# Builds the programs of earlier releases from their commits, for the mixed-version tests.
#
# Usage: build-release.sh [COMMIT..]; by default the previous release, whose folder has the surface.json. A program is stored as
# ~/.cache/blockraft/releases/blockraft-COMMIT, where the tests look for it, and is not built again.
set -euo pipefail
cd "$(dirname "$0")"

releases="${XDG_CACHE_HOME:-$HOME/.cache}/blockraft/releases"
[ $# -gt 0 ] || set -- */surface.json
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
mkdir -p "$releases"

for commit in "${@%/surface.json}"; do
    program="$releases/blockraft-$commit"
    if [ ! -x "$program" ]; then
        if ! hash="$(git rev-parse --quiet --verify "$commit^{commit}")"; then
            echo "this checkout lacks commit $commit; in a shallow clone, run: git fetch --unshallow" >&2
            exit 1
        fi
        echo "building release $commit" >&2
        mkdir "$work/$commit"
        # The releases share their compiled dependencies. With -m the sources are newer than the previous release's build.
        git -C ../.. archive "$hash" | tar -x -m -C "$work/$commit"
        BLOCKRAFT_COMMIT="$hash" cargo build --release --locked --bin blockraft \
            --manifest-path "$work/$commit/Cargo.toml" --target-dir "$work/target"
        cp "$work/target/release/blockraft" "$program.partial"
        mv "$program.partial" "$program"
    fi
    echo "$program"
done
