#!/usr/bin/env bash
# Both packages, as users have them: each runs a devnet and a transfer outside the checkout, and the installed Debian package also
# serves a chain as its user, by the commands of its systemd units. Nothing of this machine changes: both happen on a copy of its
# files that exists in memory, with a network of its own. Needs curl, and root; without root, and on macOS, only the tarball is
# tried, on port 8544 of this machine.
#
# Usage: package-check.sh FOLDER, which package.sh has filled.
set -euo pipefail
packages="$(realpath "${1:?usage: package-check.sh FOLDER}")"

system=linux sha256=(sha256sum)
[ "$(uname -s)" != Darwin ] || system=macos sha256=(shasum -a 256)

if [ $system = linux ] && [ "$(id -u)" = 0 ] && [ -z "${PACKAGE_CHECK_INSIDE:-}" ]; then
    PACKAGE_CHECK_INSIDE=yes exec unshare --mount --net --kill-child --fork -- "$0" "$packages"
fi

work="$(mktemp -d "${TMPDIR:-/tmp}/blockraft-check-XXXXXX")"
running=()
finish() {
    # The bash of macOS takes an empty array for an unset variable.
    for pid in ${running[@]+"${running[@]}"}; do kill "$pid" 2>/dev/null && wait "$pid" 2>/dev/null || true; done
    [ -z "${PACKAGE_CHECK_INSIDE:-}" ] || umount --lazy "$work" 2>/dev/null || true
    rm -rf "$work"
}
trap finish EXIT
fail() { echo "package-check: FAILED: $1" >&2; exit 1; }
until_ready() { # process, log, port, the command that runs blockraft..
    for _ in $(seq 150); do
        if "${@:4}" status --ready --rpc "http://127.0.0.1:$3" >/dev/null 2>&1; then return; fi
        kill -0 "$1" 2>/dev/null || break
        sleep 0.2
    done
    tail -n 20 "$2" >&2
    fail "the node is not ready"
}

# Starts a devnet, sends ether through its cluster address, waits for the balance, and stops the devnet.
check_devnet() { # the command that runs blockraft..
    local sender=0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266 recipient=0x000000000000000000000000000000000000dEaD response
    if call_rpc eth_chainId '[]' >/dev/null 2>&1; then fail "port 8544 is in use"; fi
    "$@" devnet >"$work/devnet.log" 2>&1 &
    running=($!)
    until_ready "${running[0]}" "$work/devnet.log" 8544 "$@"
    response="$(call_rpc eth_sendTransaction "[{\"from\":\"$sender\",\"to\":\"$recipient\",\"value\":\"0x2a\"}]")"
    [[ "$response" == *'"result":"0x'* ]] || fail "the transfer was refused: $response"
    for _ in $(seq 150); do
        response="$(call_rpc eth_getBalance "[\"$recipient\",\"latest\"]")"
        [[ "$response" != *'"result":"0x2a"'* ]] || break
        sleep 0.2
    done
    [[ "$response" == *'"result":"0x2a"'* ]] || fail "the transfer did not arrive: $response"
    kill -INT "${running[0]}"
    wait "${running[0]}" || fail "the devnet did not stop cleanly"
    running=()
}
call_rpc() { # method, parameters
    curl --silent --show-error --noproxy '*' --max-time 30 --header 'Content-Type: application/json' \
        --data "{\"jsonrpc\":\"2.0\",\"id\":1,\"method\":\"$1\",\"params\":$2}" http://127.0.0.1:8544
}

links_lead_somewhere() { # folder
    local page target
    while IFS= read -r page; do
        for target in $(grep -o ']([^)#:]*[)#]' "$page" | sed 's/^](//; s/[)#]$//'); do
            [ -e "$(dirname "$page")/$target" ] || fail "${page#"$1"/} links to $target, which is not in the package"
        done
    done < <(find "$1" -name '*.md')
}

(cd "$packages" && "${sha256[@]}" --check SHA256SUMS >/dev/null) || fail "checksums"
if [ -n "${PACKAGE_CHECK_INSIDE:-}" ]; then
    ip link set lo up
    mount -t tmpfs tmpfs "$work"
fi

echo "package-check: the tarball's program runs a devnet and a transfer"
mkdir "$work/tar"
tar -C "$work/tar" --strip-components=1 -xzf "$packages"/blockraft-*-"$system"-*.tar.gz
for file in README.md docs/README.md genesis/devnet-3.json node.toml LICENSE-MIT; do
    [ -s "$work/tar/$file" ] || fail "the tarball has no $file"
done
grep -q libmdbx/NOTICE "$work/tar/THIRD-PARTY-LICENSES" || fail "the tarball lacks the notice of libmdbx"
[ $system != linux ] || grep -q '^glibc v.*: ' "$work/tar/THIRD-PARTY-LICENSES" || fail "the tarball lacks the licence of glibc"
links_lead_somewhere "$work/tar"
cd "$work/tar"
check_devnet ./blockraft

if [ $system = macos ]; then
    echo "package-check: passed"
    exit 0
elif [ -z "${PACKAGE_CHECK_INSIDE:-}" ]; then
    echo "SKIPPED: the check of the Debian package needs root" | tee -a "${BLOCKRAFT_SKIP_LOG:-/dev/null}"
    exit 0
fi
echo "package-check: the Debian package runs a devnet and a transfer, and serves a chain"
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
    chroot "$root" systemd-analyze verify /lib/systemd/system/blockraft{,-forward}.service || fail "the systemd units"
fi
for unit in "$root"/lib/systemd/system/blockraft{,-forward}.service; do
    grep -qx 'Restart=always' "$unit" || fail "$unit does not restart"
    sed '/^\[Service]/q' "$unit" | grep -x 'StartLimitIntervalSec=0' >/dev/null || fail "systemd would give $unit up"
done
check_devnet chroot "$root" env TMPDIR=/tmp blockraft
cp "$root/usr/share/blockraft/genesis/devnet-3.json" "$root/etc/blockraft/genesis.json"
command="$(sed -n 's/^ExecStart=//p' "$root/lib/systemd/system/blockraft.service")"
# shellcheck disable=SC2086 # the unit's command has several words
chroot --userspec=blockraft:blockraft "$root" $command >"$work/node.log" 2>&1 &
running=($!)
until_ready "${running[0]}" "$work/node.log" 8545 "$root/usr/bin/blockraft"
chroot "$root" blockraft member list >"$work/members" || fail "member list"
grep -q leader "$work/members" || fail "no leader: $(cat "$work/members")"
unit="$root/lib/systemd/system/blockraft-forward.service"
variables="$(grep -v '^#' "$root$(sed -n 's/^EnvironmentFile=//p' "$unit")")"
command="$(sed -n 's/^ExecStart=//p' "$unit")"
# shellcheck disable=SC2086 # both have several words
chroot --userspec=blockraft:blockraft "$root" env $variables $command >"$work/forward.log" 2>&1 &
running+=($!)
until_ready "${running[1]}" "$work/forward.log" 8544 "$root/usr/bin/blockraft"
[[ "$(call_rpc eth_blockNumber '[]')" == *'"result":"0x'* ]] || fail "the forwarder serves no read"
kill "${running[1]}"
wait "${running[1]}" || fail "the forwarder did not stop cleanly"
kill "${running[0]}"
wait "${running[0]}" || fail "the node did not stop cleanly"
running=()
chroot "$root" dpkg --remove blockraft >/dev/null 2>&1 || fail "dpkg --remove"
[ -e "$root/var/lib/blockraft/genesis.json" ] || fail "removing the package removed the chain"

echo "package-check: a purge leaves the chain, and no secret, firewall or drop-in"
secret="secret-of-check-$$"
# The files of `cluster apply` on a member and a balancer, and the copies that it and an operator leave.
for file in etc/blockraft/{node.key,node.pem,ca.pem,https.pem,https.pem.key,backup.env,machine.env,firewall.nft,node.toml~,tls/privkey.pem} \
    etc/blockraft/.installed/previous/_etc_blockraft_node.key etc/default/blockraft etc/haproxy/haproxy.cfg \
    etc/systemd/system/{blockraft,blockraft-forward,haproxy,nftables}.service.d/blockraft.conf run/blockraft-check-1/node.key \
    var/cache/blockraft/previous-program var/lib/blockraft-plain/members/192.0.2.1 var/lib/blockraft/{,set-aside-1/}jwtsecret; do
    mkdir -p "$(dirname "$root/$file")"
    echo "$secret" >"$root/$file"
done
echo "$secret" >>"$root/etc/blockraft/node.toml"
sha256sum <"$root/etc/haproxy/haproxy.cfg" | cut -d' ' -f1 >"$root/etc/blockraft/.installed/_etc_haproxy_haproxy.cfg"
echo "[Service]" >"$root/etc/systemd/system/nftables.service.d/override.conf"
if command -v nft >/dev/null; then
    nft 'table inet blockraft; table inet other'
else
    echo "SKIPPED: the check that a purge deletes the firewall needs nft" | tee -a "${BLOCKRAFT_SKIP_LOG:-/dev/null}"
fi
chain_files() { (cd "$root" && find etc/blockraft/genesis.json var/lib/blockraft -type f ! -name jwtsecret -exec cksum {} + | sort); }
chain="$(chain_files)"
chroot "$root" dpkg --purge blockraft >"$work/dpkg.log" 2>&1 || { cat "$work/dpkg.log" >&2; fail "dpkg --purge"; }
! grep -rlD skip "$secret" "$work/upper" >&2 || fail "the purge has left these files"
[ "$(chain_files)" = "$chain" ] || fail "the purge has changed the chain"
[ -e "$root/etc/systemd/system/nftables.service.d/override.conf" ] || fail "the purge has deleted an operator's drop-in"
! command -v nft >/dev/null || [ "$(nft list tables)" = "table inet other" ] || fail "these tables remain: $(nft list tables)"
echo "package-check: passed"
