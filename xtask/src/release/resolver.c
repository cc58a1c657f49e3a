/*
 * Restricts lookups to the sources that are built into glibc, whatever /etc/nsswitch.conf says. For any other source, such as
 * `systemd` or `myhostname`, glibc loads a shared library, which can crash a static binary.
 */
#include <nss.h>

__attribute__((constructor)) static void use_built_in_sources(void) {
    __nss_configure_lookup("hosts", "files dns");
    /* Used to find the home directory if HOME is not set. */
    __nss_configure_lookup("passwd", "files");
}
