# `just` lists the recipes. Everything is built in the release profile: see docs/decisions/0006.

_default:
    @just --list

# The read-only checks: format, lints, documentation.
check:
    cargo fmt --all --check
    etc/lint/run.sh
    RUSTC_WRAPPER="$PWD/etc/clippy-rustc" cargo clippy --release --workspace --all-targets -- -D warnings
    RUSTDOCFLAGS="-D warnings" cargo doc --release --workspace --no-deps

# Write what can be mended without thinking.
fix:
    cargo fmt --all
    cargo clippy --release --workspace --all-targets --fix --allow-dirty --allow-staged

# Every test, the client tests included.
test *args:
    cargo test --release --workspace {{ args }}

# One crate's unit tests, compiled incrementally: `just quick cluster probe`.
quick *args:
    etc/quick {{ args }}

# Write the pages of docs/reference/ from the code.
reference:
    BLOCKRAFT_WRITE_REFERENCE=1 cargo test --release --workspace --lib reference::

# Write rpc-spec/openrpc.json from rpc-spec/blockraft.yaml; a checkout of execution-apis updates Ethereum's part.
rpc-spec *checkout:
    python3 -m venv target/rpc-spec
    target/rpc-spec/bin/pip install --quiet --disable-pip-version-check PyYAML==6.0.2
    target/rpc-spec/bin/python rpc-spec/build.py {{ checkout }}

# Everything that users get: tarball, Debian package, container image, checksums; in dist/.
package *args:
    etc/package.sh {{ args }}

# The seeded whole-cluster simulators; a failure prints the line that replays it.
sim seeds="50" first="0":
    BLOCKRAFT_SIM_SEEDS={{ seeds }} BLOCKRAFT_SIM_FIRST={{ first }} cargo test --release --workspace --lib --test sim every_invariant_holds -- --nocapture

# The bugs that are planted in both simulators, and the seeds that find them.
mutants:
    cargo test --release --workspace --test sim planted_bug -- --nocapture
    cargo test --release --workspace --lib sim::mutants -- --nocapture

# The load generator: `just bench send --help`.
bench *args:
    cargo run --release --bin blockraft-bench -- {{ args }}

# Three nodes in containers, in the foreground.
up:
    docker compose up --build
