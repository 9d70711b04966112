/* Puts a further program into a running container. `crun exec` would load eleven libraries for each health check. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "container.h"

/* As in linux/capability.h and linux/seccomp.h, which musl does not include. */
enum { CAPABILITY_COUNT_MAX = 64, CAPABILITY_VERSION = 0x20080522, SET_FILTER = 1, SPECULATION_ALLOWED = 4, STEP_SIZE = 8 };

static bool is_joining;
static int mounts, cgroups;

void prepare_to_join(void) {
    is_joining = true;
    mounts = open(in_home("namespaces/mnt"), O_RDONLY | O_CLOEXEC);
    cgroups = open(in_home("namespaces/cgroup"), O_RDONLY | O_CLOEXEC);
}

bool is_about_to_join(void) { return is_joining; }

static bool limit_capabilities(unsigned long long kept) {
    for (unsigned long number = 0; number < CAPABILITY_COUNT_MAX; number++)
        if (!(kept >> number & 1) && prctl(PR_CAPBSET_DROP, number, 0L, 0L, 0L)) return errno == EINVAL;
    return true;
}

bool join_container(bool is_privileged) {
    size_t size = 0;
    const char *steps = read_file(home, "/container/seccomp", &size);
    struct { unsigned short count; const char *steps; } filter = {size / STEP_SIZE, steps};
    if (!is_privileged && !limit_capabilities(read_field(in_home("container/capabilities"), "", 16))) return false;
    if (!access(in_home("container/no_new_privileges"), F_OK) && prctl(PR_SET_NO_NEW_PRIVS, 1L, 0L, 0L, 0L)) return false;
    /* A privileged service may have made cgroups of its own. Their parent then takes no process. */
    if (!write_text(in_home(SERVICE_CGROUP "/cgroup.procs"), "0") && errno != EBUSY) return false;
    if (setns(cgroups, CLONE_NEWCGROUP) || setns(mounts, CLONE_NEWNS)) return false;
    /* A path through /proc/self/fd must not lead back to the sub-guest. */
    close_from(3);
    reopen_terminal();
    /* The filter denies the calls whose capabilities the service lacks, such as `mount`. */
    return is_privileged || !steps || !syscall(SYS_seccomp, SET_FILTER, SPECULATION_ALLOWED, &filter);
}

void disarm(void) {
    setns(mounts, CLONE_NEWNS);
    prctl(PR_SET_DUMPABLE, 0L, 0L, 0L, 0L);
    prctl(PR_SET_NO_NEW_PRIVS, 1L, 0L, 0L, 0L);
    syscall(SYS_capset, (uint32_t[]){CAPABILITY_VERSION, 0}, (uint32_t[6]){0});
}
