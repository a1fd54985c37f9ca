#!/usr/bin/env bash
# Builds everything that is given to users: a tarball with a static program, a Debian package, the container image where a Docker
# engine runs, and their checksums.
#
# Usage: package.sh [--binary BLOCKRAFT] [--out FOLDER] [--no-image]
# Without --binary it compiles a static program first, as the Dockerfile does. Needs tar; dpkg-deb for the Debian package.
# GZIP_LEVEL is 9 unless it is set.
set -euo pipefail
cd "$(dirname "$0")/.."

binary="" out=dist image=yes level="${GZIP_LEVEL:-9}"
while [ $# -gt 0 ]; do
    case "$1" in
        --binary) binary="$(realpath "$2")"; shift 2 ;;
        --out) out="$2"; shift 2 ;;
        --no-image) image=no; shift ;;
        *) sed -n '2,7s/^# \{0,1\}//p' "$0" >&2; exit 2 ;;
    esac
done
if [ -z "$binary" ]; then
    target="$(rustc -vV | sed -n 's/^host: //p')"
    # A target is named so that the flag does not reach build scripts and procedural macros.
    RUSTFLAGS="-C target-feature=+crt-static" cargo build --release --locked --target "$target" --bin blockraft
    binary="${CARGO_TARGET_DIR:-target}/$target/release/blockraft"
fi
version="$("$binary" --version | cut -d' ' -f2)"
machine="$(uname -m)"
mkdir -p "$out"
out="$(realpath "$out")"
work="$(mktemp -d "${TMPDIR:-/tmp}/blockraft-package-XXXXXX")"
trap 'rm -rf "$work"' EXIT

# What both packages have, laid out as below /usr/share/blockraft.
share="$work/share"
mkdir -p "$share"
cp -r genesis etc/monitoring etc/balancers "$share/"
rm "$share/monitoring/check.sh"
cp "$binary" "$work/blockraft"
strip "$work/blockraft" 2>/dev/null || true
pages() { # folder
    mkdir -p "$1"
    # With everything that they link to, in the same places.
    tar -c --exclude=node_modules ./*.md LICENSE-* docs examples genesis bench/README.md rpc-spec/*.json etc/balancers \
        etc/package/node.toml tests/suites/README.md tests/suites/manifest.toml tests/compat/README.md \
        tests/kubernetes/README.md | tar -x --no-same-owner -C "$1"
}

echo "package: tarball"
name="blockraft-$version-linux-$machine"
mkdir -p "$work/$name"
cp "$work/blockraft" "$work/$name/"
cp -r "$share/." "$work/$name/"
cp etc/package/node.toml etc/package/blockraft.service "$work/$name/"
pages "$work/$name"
tar -C "$work" --owner=0 --group=0 -c "$name" | gzip "-$level" >"$out/$name.tar.gz"
made=("$name.tar.gz")

if command -v dpkg-deb >/dev/null; then
    echo "package: Debian package"
    architecture="$(dpkg --print-architecture)"
    root="$work/deb"
    install -D -m 755 "$work/blockraft" "$root/usr/bin/blockraft"
    install -D -m 644 etc/package/node.toml "$root/etc/blockraft/node.toml"
    install -D -m 644 etc/package/blockraft.service "$root/lib/systemd/system/blockraft.service"
    mkdir -p "$root"/usr/share/{bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d,man/man1}
    "$binary" completions bash >"$root/usr/share/bash-completion/completions/blockraft"
    "$binary" completions zsh >"$root/usr/share/zsh/vendor-completions/_blockraft"
    "$binary" completions fish >"$root/usr/share/fish/vendor_completions.d/blockraft.fish"
    "$binary" man "$root/usr/share/man/man1"
    gzip -9n "$root"/usr/share/man/man1/*
    mkdir -p "$root/usr/share" "$root/DEBIAN"
    cp -r "$share" "$root/usr/share/blockraft"
    rm "$root/usr/share/blockraft/genesis/README.md"
    pages "$root/usr/share/doc/blockraft"
    cat LICENSE-MIT LICENSE-APACHE >"$root/usr/share/doc/blockraft/copyright"
    install -m 755 etc/package/postinst etc/package/prerm "$root/DEBIAN/"
    echo /etc/blockraft/node.toml >"$root/DEBIAN/conffiles"
    libraries=""
    if ldd "$work/blockraft" >/dev/null 2>&1 && ! ldd "$work/blockraft" | grep -q 'statically linked'; then
        libraries=", libc6, libgcc-s1"
    fi
    cat >"$root/DEBIAN/control" <<CONTROL
Package: blockraft
Version: $version
Architecture: $architecture
Maintainer: BlockRaFT <blockraft@localhost>
Installed-Size: $(du -sk "$root" | cut -f1)
Depends: passwd$libraries
Section: net
Priority: optional
Description: One Ethereum node made of several machines
 Wallets see one chain behind one JSON-RPC address; inside, several machines
 replicate it under Raft. Any of them can die at any moment.
CONTROL
    chmod -R u=rwX,go=rX "$root"
    deb="blockraft_${version}_$architecture.deb"
    dpkg-deb --root-owner-group -Zgzip "-z$level" --build "$root" "$out/$deb" >/dev/null
    made+=("$deb")
else
    echo "package: no dpkg-deb here, so no Debian package"
fi

if [ $image = yes ] && docker info >/dev/null 2>&1; then
    echo "package: container image"
    etc/image.sh "$work/blockraft" "blockraft:$version"
    docker save "blockraft:$version" | gzip "-$level" >"$out/blockraft-$version-image.tar.gz"
    made+=("blockraft-$version-image.tar.gz")
elif [ $image = yes ]; then
    echo "package: no Docker engine answers, so no image"
fi

(cd "$out" && sha256sum "${made[@]}" >SHA256SUMS)
printf 'package: %s\n' "${made[@]/#/$out/}" "$out/SHA256SUMS"
