/* `agent shares HOME`: mounts the host directories in `vm/shares`, each line of which has a name, a path, and `ro` or `rw`.
 *
 * Volumes are mounted first, so that new ones are filled from the image. Those inside a share are then moved on top of it.
 * Device files and setuid bits in a share have no effect.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>

#include "../agent.h"
#include "../container/container.h"
#include "copied.h"

#define STAGING RUNTIME "/formation/share"

/* A container takes the share from its app VM. */
static bool stage(const char *name, int flags) {
    if (!is_sub_guest()) return !mount(name, STAGING, "virtiofs", flags, NULL);
    return !mount(formatted(RUNTIME SHARES "/%s", name), STAGING, NULL, MS_BIND, NULL)
           && !mount(NULL, STAGING, NULL, MS_REMOUNT | MS_BIND | flags, NULL);
}

int mount_shares(void) {
    char name[40], path[PATH_MAX], access[3];
    FILE *list = fopen(in_home("vm/shares"), "re");
    mkdir(STAGING, 0700);
    while (list && fscanf(list, "%39s %4095s %2s", name, path, access) == 3) {
        int flags = MS_NOSUID | MS_NODEV | (strcmp(access, "ro") ? 0 : MS_RDONLY);
        const char *failure = stage(name, flags) ? cover(path, STAGING, false) : strerror(errno);
        umount2(STAGING, MNT_DETACH);
        if (failure) return printf("cannot mount the shared directory at %s: %s\n", path, failure), 1;
    }
    if (list) fclose(list);
    return 0;
}
