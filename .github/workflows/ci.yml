name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    strategy:
      fail-fast: false
      matrix:
        stage: [fast, test, compat, load, deploy, lint]
    runs-on: ubuntu-24.04
    # Without a cache, the stage `test` also builds every earlier release.
    timeout-minutes: 150
    # A bare Debian machine. The tests mount file systems and create network namespaces.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      # Debian 12's Node is too old for the client tests.
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - uses: actions/cache@v5
        with:
          path: ~/.cache/blockraft
          key: ci-${{ matrix.stage }}-${{ hashFiles('Cargo.lock', 'tests/suites/manifest.toml') }}
      # The image has no micromamba, and the stage would skip the manual.
      - if: matrix.stage == 'lint'
        run: |
          cargo install --locked --root "$HOME/.cache/blockraft/mdbook" mdbook@0.5.2
          echo "$HOME/.cache/blockraft/mdbook/bin" >>"$GITHUB_PATH"
      - run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          .ci/run ${{ matrix.stage }}

  # The chart, on a Kubernetes cluster of one node.
  kubernetes:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: helm/kind-action@v1
        with:
          cluster_name: test
      - run: |
          docker build --build-arg BLOCKRAFT_COMMIT="$GITHUB_SHA" --tag blockraft:test .
          kind load docker-image blockraft:test --name test
          BLOCKRAFT_IMAGE=blockraft:test .ci/run kubernetes

  # The README's two commands, on the systems that use the portable fallbacks.
  quick-start:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - run: rustup default 1.95
      - run: cargo build --release
      - name: Start a devnet, and wait until it is ready
        run: |
          cargo run --release -- devnet &
          devnet=$!
          curl --fail --silent --show-error --retry 60 --retry-delay 1 --retry-all-errors http://127.0.0.1:8545/readyz
          kill "$devnet"
          wait "$devnet"
      # As for a newcomer, a test that lacks a tool or a public suite reports a skip.
      - run: CI=false cargo test --release --workspace
