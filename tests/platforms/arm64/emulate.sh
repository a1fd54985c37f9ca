#!/usr/bin/env bash
# Runs a command in which ARM64 programs start under qemu, with pages of 16 KiB. A devnet starts copies of itself, so the kernel must
# know the emulator. It is registered in a user namespace, and so only for this command; that needs Linux 6.7.
#
# Usage: emulate.sh COMMAND..
set -euo pipefail

if [ "${1:?usage: emulate.sh COMMAND..}" != --inside ]; then
    exec unshare --user --map-root-user --mount -- "$0" --inside "$@"
fi
shift

qemu="$(command -v qemu-aarch64)" || { echo "platforms: install qemu-user" >&2; exit 1; }
export QEMU_PAGESIZE=16384

registry=/proc/sys/fs/binfmt_misc
mount -t binfmt_misc binfmt_misc "$registry" || { echo "platforms: binfmt_misc in a user namespace needs Linux 6.7" >&2; exit 1; }
# The ELF header of an ARM64 executable, position-independent or not.
magic='\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\xb7\x00'
mask='\xff\xff\xff\xff\xff\xff\xff\x00\xff\xff\xff\xff\xff\xff\xff\xff\xfe\xff\xff\xff'
printf '%s' ":qemu-aarch64:M::$magic:$mask:$qemu:" >"$registry/register"

# Later versions of qemu ignore the page size.
probe="$(mktemp)"
echo 'int getpagesize(void); int main(void) { return getpagesize() != 16384; }' | aarch64-linux-gnu-gcc -static -x c - -o "$probe"
status=0
"$probe" || status=$?
rm "$probe"
[ "$status" = 0 ] || { echo "platforms: this qemu does not emulate pages of 16 KiB; use version 7.2, as in Debian 12" >&2; exit 1; }

exec "$@"
