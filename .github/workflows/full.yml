# Runs the full checks each night, and before a release. ci.yml runs only the gate.
name: full

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  stages:
    strategy:
      fail-fast: false
      matrix:
        stage: [lint, compat, test-full, fast, rustdoc, deploy, load, packages]
    uses: ./.github/workflows/stage.yml
    with:
      stage: ${{ matrix.stage }}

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
      - run: rustup default 1.100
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
