# shellcheck shell=bash
# Shared by the scripts of this folder.

# Selects a Rust toolchain from conda-forge, and installs it in the user's cache if necessary. Builds get a target directory of their own.
use_toolchain() { # name, version, further packages..
    local prefix="${XDG_CACHE_HOME:-$HOME/.cache}/blockraft/conda/rust-$1-$2"
    if [ ! -e "$prefix/complete" ]; then
        command -v micromamba >/dev/null || { echo "platforms: install micromamba, which provides the toolchain" >&2; exit 1; }
        micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "rust=$2" "${@:3}" >&2
        touch "$prefix/complete"
    fi
    export CARGO="$prefix/bin/cargo" RUSTC="$prefix/bin/rustc" CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$PWD/target}/$1"
    export RUSTC_WORKSPACE_WRAPPER="$PWD/tests/platforms/backport-rustc"
    # These would replace the flags of the configuration files, or be meant for another target.
    unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS CC CFLAGS
}
