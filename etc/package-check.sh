#!/usr/bin/env bash
# Both packages, as users have them: the tarball's program runs a devnet from a folder of its own, and the Debian package is installed
# and serves a chain as its user, by the command of its systemd unit. Nothing of this machine changes: both happen on a copy of its
# files that exists in memory, with a network of its own. Needs root; elsewhere the tarball alone is tried.
#
# Usage: package-check.sh FOLDER, which package.sh has filled.
set -euo pipefail
packages="$(realpath "${1:?usage: package-check.sh FOLDER}")"

if [ "$(id -u)" = 0 ] && [ -z "${PACKAGE_CHECK_INSIDE:-}" ]; then
    PACKAGE_CHECK_INSIDE=yes exec unshare --mount --net --kill-child --fork -- "$0" "$packages"
fi

work="$(mktemp -d "${TMPDIR:-/tmp}/blockraft-check-XXXXXX")"
running=()
finish() {
    for pid in "${running[@]}"; do kill "$pid" 2>/dev/null && wait "$pid" 2>/dev/null || true; done
    [ -z "${PACKAGE_CHECK_INSIDE:-}" ] || umount --lazy "$work" 2>/dev/null || true
    rm -rf "$work"
}
trap finish EXIT
fail() { echo "package-check: FAILED: $1" >&2; exit 1; }
until_ready() { # blockraft, process, log
    for _ in $(seq 150); do
        if "$1" status --ready --rpc http://127.0.0.1:8545 >/dev/null 2>&1; then return; fi
        kill -0 "$2" 2>/dev/null || break
        sleep 0.2
    done
    tail -n 20 "$3" >&2
    fail "the node is not ready"
}

links_lead_somewhere() { # folder
    local page target
    while IFS= read -r page; do
        for target in $(grep -o ']([^)#:]*[)#]' "$page" | sed 's/^](//; s/[)#]$//'); do
            [ -e "$(dirname "$page")/$target" ] || fail "${page#"$1"/} links to $target, which is not in the package"
        done
    done < <(find "$1" -name '*.md')
}

(cd "$packages" && sha256sum --quiet --check SHA256SUMS) || fail "checksums"
if [ -n "${PACKAGE_CHECK_INSIDE:-}" ]; then
    ip link set lo up
    mount -t tmpfs tmpfs "$work"
fi

echo "package-check: the tarball's program runs a devnet"
mkdir "$work/tar"
tar -C "$work/tar" --strip-components=1 -xzf "$packages"/blockraft-*-linux-*.tar.gz
for file in README.md docs/README.md genesis/devnet-3.json node.toml LICENSE-MIT; do
    [ -s "$work/tar/$file" ] || fail "the tarball has no $file"
done
links_lead_somewhere "$work/tar"
cd "$work/tar"
./blockraft devnet --datadir "$work/devnet" >"$work/devnet.log" 2>&1 &
running=($!)
until_ready ./blockraft "${running[0]}" "$work/devnet.log"
kill -INT "${running[0]}"
wait "${running[0]}" || fail "the devnet did not stop cleanly"
running=()
rm -rf "$work/devnet"

[ -n "${PACKAGE_CHECK_INSIDE:-}" ] || { echo "package-check: not root, so the Debian package was not tried"; exit 0; }
echo "package-check: the Debian package serves a chain"
root="$work/root"
mkdir -p "$root" "$work/upper" "$work/inner"
mount -t overlay overlay -o "lowerdir=/,upperdir=$work/upper,workdir=$work/inner" "$root"
mount --rbind /proc "$root/proc"
mount --rbind /dev "$root/dev"
cp "$packages"/blockraft_*.deb "$root/blockraft.deb"
chroot "$root" dpkg --install /blockraft.deb >"$work/dpkg.log" 2>&1 || { cat "$work/dpkg.log" >&2; fail "dpkg --install"; }
for file in man/man1/blockraft.1.gz bash-completion/completions/blockraft; do
    [ -s "$root/usr/share/$file" ] || fail "the Debian package has no $file"
done
dpkg-deb --extract "$packages"/blockraft_*.deb "$work/deb"
links_lead_somewhere "$work/deb"
if command -v systemd-analyze >/dev/null; then
    chroot "$root" systemd-analyze verify /lib/systemd/system/blockraft.service || fail "the systemd unit"
fi
cp "$root/usr/share/blockraft/genesis/devnet-3.json" "$root/etc/blockraft/genesis.json"
command="$(sed -n 's/^ExecStart=//p' "$root/lib/systemd/system/blockraft.service")"
# shellcheck disable=SC2086 # the unit's command has several words
chroot --userspec=blockraft:blockraft "$root" $command >"$work/node.log" 2>&1 &
running=($!)
until_ready "$root/usr/bin/blockraft" "${running[0]}" "$work/node.log"
chroot "$root" blockraft member list >"$work/members" || fail "member list"
grep -q leader "$work/members" || fail "no leader: $(cat "$work/members")"
kill "${running[0]}"
wait "${running[0]}" || fail "the node did not stop cleanly"
running=()
chroot "$root" dpkg --remove blockraft >/dev/null 2>&1 || fail "dpkg --remove"
[ -e "$root/var/lib/blockraft/genesis.json" ] || fail "removing the package removed the chain"
echo "package-check: passed"
