/* Linked into the static binary by `cargo xtask package`.
 *
 * A static glibc resolves host names through /etc/hosts and DNS by itself. For every other source in /etc/nsswitch.conf,
 * it loads a shared library from the system. That library loads the system's glibc, which may be a different version
 * and crash the process. This constructor runs before main and restricts lookups to the two built-in sources. */

#include <nss.h>

__attribute__((constructor)) static void look_up_names_without_libraries(void)
{
    __nss_configure_lookup("hosts", "files dns");
}
