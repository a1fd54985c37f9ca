# Runs the gate on every change. full.yml runs everything else.
name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  gate:
    strategy:
      fail-fast: false
      matrix:
        stage: [lint, compat, test]
    uses: ./.github/workflows/stage.yml
    with:
      stage: ${{ matrix.stage }}
