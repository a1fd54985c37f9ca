#!/usr/bin/env bash
# Checks that static_nss.c keeps a static program from loading the host's NSS modules. Needs root, for a private /etc/nsswitch.conf.
set -euo pipefail
here="$(cd "$(dirname "$0")" && pwd)"
if [ "$(id -u)" != 0 ]; then
    echo "SKIPPED: the check of static name lookups needs root" | tee -a "${BLOCKRAFT_SKIP_LOG:-/dev/null}"
    exit 0
fi
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
cd "$work"

# The module ends a program that loads it, and it precedes the files.
echo '__attribute__((constructor)) static void loaded(void) { __builtin_trap(); }' >module.c
cc -shared -nostdlib -o libnss_trap.so.2 module.c
printf 'hosts: trap files\npasswd: trap files\ngroup: trap files\n' >nsswitch.conf

cat >lookup.c <<'C'
#include <grp.h>
#include <netdb.h>
#include <pwd.h>
#include <string.h>

int main(int argc, char **argv) {
    struct addrinfo *addresses;
    if (strcmp(argv[argc - 1], "hosts") == 0) return getaddrinfo("localhost", NULL, NULL, &addresses);
    if (strcmp(argv[argc - 1], "group") == 0) return getgrnam("root") == NULL;
    return getpwuid(0) == NULL;
}
C
# The linker warns of exactly these lookups.
cc -static -o plain lookup.c 2>/dev/null
cc -static -o configured lookup.c "$here/static_nss.c" 2>/dev/null

look_up() { # program, database
    unshare --mount --net sh -c "ulimit -c 0; mount --bind nsswitch.conf /etc/nsswitch.conf && LD_LIBRARY_PATH=. ./$1 $2 || exit 1"
}
fail() { echo "static-nss-check: FAILED: $1" >&2; exit 1; }
for database in hosts passwd group; do
    if look_up plain $database 2>/dev/null; then fail "the test's module is not loaded for $database"; fi
    look_up configured $database || fail "a lookup in $database loads the host's module"
done
echo "static-nss-check: passed"
