name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: write

jobs:
  release:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup default 1.95
      - name: Build the static program, the tarball, the Debian package and the image
        run: etc/package.sh --out dist
      - name: Check the packages and the Compose cluster with the shipped program
        run: |
          mkdir shipped
          tar -C shipped --strip-components=1 -xzf dist/blockraft-*-linux-*.tar.gz
          sudo etc/package-check.sh dist
          printf '#!/bin/sh\nexec docker compose "$@"\n' | sudo install /dev/stdin /usr/local/bin/docker-compose
          DOCKER_HOST=unix:///var/run/docker.sock etc/compose-check.sh shipped/blockraft
      - name: Name the files by their architecture
        run: |
          cd dist
          for image in *-image.tar.gz; do mv "$image" "${image%.tar.gz}-$(uname -m).tar.gz"; done
          rm SHA256SUMS
          sha256sum blockraft* >"SHA256SUMS-$(uname -m)"
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.runner }}
          path: dist

  publish:
    if: github.ref_type == 'tag'
    needs: release
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --notes "See CHANGELOG.md." dist/*
        env:
          GH_TOKEN: ${{ github.token }}
