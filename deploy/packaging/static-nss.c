/* Linked into the static binary. A static glibc would load the NSS modules that /etc/nsswitch.conf names, and they can
   crash it. This limits host lookups to the two sources that are built in. */
#include <nss.h>

__attribute__((constructor)) static void use_built_in_resolvers(void) {
    /* The same as "files dns". deploy/release looks for this text in the binary. */
    __nss_configure_lookup("hosts", "files [NOTFOUND=continue] dns");
}
