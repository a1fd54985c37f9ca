#!/usr/bin/env bash
# The container image around a program that is built already. The Dockerfile compiles it first; this takes the rest of it.
#
# Usage: image.sh BLOCKRAFT TAG. A program that is not static brings the few shared libraries that it names. Needs cargo and python3.
set -euo pipefail
binary="$(realpath "${1:?usage: image.sh BLOCKRAFT TAG}")"
tag="${2:?usage: image.sh BLOCKRAFT TAG}"
cd "$(dirname "$0")/.."

context="$(mktemp -d "${TMPDIR:-/tmp}/blockraft-image-XXXXXX")"
trap 'rm -rf "$context"' EXIT
root="$context/rootfs"
mkdir -p "$root/data" "$root/licenses" "$context/genesis"
mkdir -m 1777 "$root/tmp"
cp "$binary" "$root/blockraft"
cp LICENSE-* "$root/licenses/"
etc/third-party-licenses.py >"$root/licenses/THIRD-PARTY-LICENSES"
cp genesis/*.json "$context/genesis/"
for library in $(ldd "$binary" 2>/dev/null | grep -oE '/[^ ]+\.so[^ ]*' || true); do
    mkdir -p "$root$(dirname "$library")"
    cp -L "$library" "$root$library"
done
# The Dockerfile's last stage, word for word but for where its files come from.
sed -n '/^FROM scratch AS node$/,$p' Dockerfile | sed 's|^COPY --from=build \(.*\) /rootfs/ /$|COPY \1 rootfs/ /|' >"$context/Dockerfile"
grep -q '^COPY --chown=65532:65532 rootfs/ /$' "$context/Dockerfile" || { echo "image: the Dockerfile's COPY line is not the one expected" >&2; exit 1; }
DOCKER_BUILDKIT=0 docker build -q -t "$tag" "$context"
