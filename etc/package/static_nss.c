// Linked into the static program. A static glibc loads the host's NSS modules, such as `myhostname`
// or `systemd`, and crashes in them. `files` and `dns` are built into it since glibc 2.34.
#include <nss.h>

__attribute__((constructor)) static void use_built_in_resolvers(void) {
    __nss_configure_lookup("hosts", "files dns");
    // The home directory is looked up when `HOME` is not set.
    __nss_configure_lookup("passwd", "files");
    // An installation gives files to the groups of the services.
    __nss_configure_lookup("group", "files");
}
