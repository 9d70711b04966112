/* Preloaded into crun on the host: it may fail to lift its own limit of locked memory.
 *
 * crun 1.8 insists on that before it loads a device filter, although Linux has not counted filters against the limit since 5.11.
 * A node in a container often lacks the capability. The library is linked without a C library, and uses that of its program.
 */
#include <errno.h>
#include <sys/syscall.h>

/* The same on all supported architectures. The declarations in the headers differ between C libraries. */
enum { LOCKED_MEMORY = 8 };
long syscall(long number, ...);

int setrlimit(int resource, const void *limit) {
    long result = syscall(SYS_prlimit64, 0L, (long)resource, limit, 0L);
    return result && resource == LOCKED_MEMORY && errno == EPERM ? 0 : result;
}

int setrlimit64(int resource, const void *limit) { return setrlimit(resource, limit); }
