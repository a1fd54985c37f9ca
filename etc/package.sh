#!/usr/bin/env bash
# Builds everything that is given to users: a tarball, and on Linux also a Debian package and, where a Docker engine runs, the
# container image. SHA256SUMS has their checksums.
#
# Usage: package.sh [--binary BLOCKRAFT] [--out FOLDER] [--no-image]
# Without --binary it compiles the program first, with link-time optimisation, and statically on Linux. GZIP_LEVEL is 9 unless it is set.
# Needs cargo, python3 and tar; dpkg-deb for the Debian package.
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
case "$(uname -s)" in
    Linux) system=linux rustflags="-C target-feature=+crt-static" x86_cpu=x86-64 owner=(--owner=0 --group=0) sha256=(sha256sum) ;;
    Darwin)
        system=macos rustflags="" x86_cpu=penryn owner=(--uid 0 --gid 0 --no-xattrs) sha256=(shasum -a 256) image=no
        # Otherwise the C libraries would need this machine's version of macOS, and tar would add `._` files.
        export MACOSX_DEPLOYMENT_TARGET=13.0 COPYFILE_DISABLE=1
        ;;
    *) echo "package: only Linux and macOS are supported" >&2; exit 1 ;;
esac
# macOS calls it arm64.
machine="$(uname -m | sed s/arm64/aarch64/)"

if [ -z "$binary" ]; then
    # This is the target's default processor. Unless one is named, blst uses the ADX instructions of the building machine.
    [ "$machine" != x86_64 ] || rustflags="$rustflags -C target-cpu=$x86_cpu"
    # A static ARM64 program has a fixed address anyway. Position-independent code can overflow the 4,096 entries of the global offset
    # table that glibc reaches, which fails the link.
    [ "$system-$machine" != linux-aarch64 ] || rustflags="$rustflags -C relocation-model=static"
    if [ $system = linux ]; then
        # The file follows libc on the linker's command line, so the symbol that it needs is named.
        rustflags="$rustflags -C link-arg=etc/package/static_nss.c -C link-arg=-Wl,--undefined=__nss_configure_lookup"
    fi
    target="$(rustc -vV | sed -n 's/^host: //p')"
    echo "package: compiling; the last step optimises the whole program, and takes about ten minutes and 4 GB of memory"
    # A target is named so that the flags do not reach build scripts and procedural macros.
    RUSTFLAGS="$rustflags" cargo build --profile dist --locked --target "$target" --bin blockraft
    binary="${CARGO_TARGET_DIR:-target}/$target/dist/blockraft"
fi
version="$("$binary" --version | cut -d' ' -f2)"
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
etc/third-party-licenses.py >"$work/THIRD-PARTY-LICENSES"
pages() { # folder
    mkdir -p "$1"
    cp "$work/THIRD-PARTY-LICENSES" "$1/"
    # With everything that they link to, in the same places.
    # The bash of macOS has no mapfile.
    local reading_order=() file
    while IFS= read -r file; do reading_order+=("$file"); done < <(grep -o '](crates/[^)]*' ARCHITECTURE.md | cut -c 3-)
    tar -cf - --exclude=node_modules ./*.md LICENSE-* docs examples genesis bench/README.md rpc-spec/*.json etc/balancers \
        etc/package/node.toml tests/suites/README.md tests/suites/manifest.toml tests/compat/README.md \
        tests/kubernetes/README.md tests/platforms/README.md docker-compose.yml etc/monitoring/alerts.yml \
        etc/monitoring/kubernetes.yml "${reading_order[@]}" | tar -xf - --no-same-owner -C "$1"
}

echo "package: tarball"
name="blockraft-$version-$system-$machine"
mkdir -p "$work/$name"
cp "$work/blockraft" "$work/$name/"
cp -r "$share/." "$work/$name/"
cp etc/package/node.toml "$work/$name/"
[ $system != linux ] || cp etc/package/*.service etc/package/forward.env "$work/$name/"
pages "$work/$name"
tar -C "$work" "${owner[@]}" -cf - "$name" | gzip "-$level" >"$out/$name.tar.gz"
made=("$name.tar.gz")

if [ $system = linux ] && command -v dpkg-deb >/dev/null; then
    echo "package: Debian package"
    architecture="$(dpkg --print-architecture)"
    root="$work/deb"
    install -D -m 755 "$work/blockraft" "$root/usr/bin/blockraft"
    install -D -m 644 -t "$root/etc/blockraft" etc/package/node.toml etc/package/forward.env
    install -D -m 644 -t "$root/lib/systemd/system" etc/package/*.service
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
    cat LICENSE-MIT LICENSE-APACHE "$work/THIRD-PARTY-LICENSES" >"$root/usr/share/doc/blockraft/copyright"
    install -m 755 etc/package/postinst etc/package/prerm etc/package/postrm "$root/DEBIAN/"
    printf '/etc/blockraft/%s\n' node.toml forward.env >"$root/DEBIAN/conffiles"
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
elif [ $system = linux ]; then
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

(cd "$out" && "${sha256[@]}" "${made[@]}" >SHA256SUMS)
printf 'package: %s\n' "${made[@]/#/$out/}" "$out/SHA256SUMS"
