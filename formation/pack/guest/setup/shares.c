/* `agent shares HOME`: mounts the host directories in `vm/shares`, each line of which has a name, a path, and `ro` or `rw`.
 *
 * Volumes are mounted first, so that new ones are filled from the image. Those inside a share are then moved on top of it.
 * Device files and setuid bits in a share have no effect.
 *
 * With `vm/overlay_shares`, the host refuses all writes. A writable share then gets an upper layer on the root disk, for this boot.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../agent.h"
#include "../container/container.h"
#include "copied.h"

#define STAGING RUNTIME "/formation/share"
#define SHARE_LAYERS RUNTIME "/disk/shares"

bool mount_scratch_overlay(const char *name, const char *lower, const char *path, int flags) {
    struct stat root;
    const char *upper = formatted(SHARE_LAYERS "/%s", name);
    const char *work = formatted("%s.work", upper);
    if (stat(lower, &root)) return false;
    remove_tree(upper);
    make_directories(upper);
    make_directories(work);
    /* The overlay's root has the attributes of the upper layer. */
    if (chown(upper, root.st_uid, root.st_gid) || chmod(upper, root.st_mode & 07777)) return false;
    /* With these options, neither a recursive chown nor a renamed directory copies any data. */
    const char *options = formatted("lowerdir=%s,upperdir=%s,workdir=%s,redirect_dir=on,metacopy=on", lower, upper, work);
    return !mount("overlay", path, "overlay", flags, options);
}

static bool stage_overlay(const char *name, int flags) {
    const char *lower = formatted(STAGING "-%s", name);
    mkdir(lower, 0700);
    return !mount(name, lower, "virtiofs", flags | MS_RDONLY, NULL) && mount_scratch_overlay(name, lower, STAGING, flags)
           && !umount2(lower, MNT_DETACH);
}

/* A container takes the share from its app VM. */
static bool stage(const char *name, int flags) {
    bool is_overlaid = !(flags & MS_RDONLY) && !access(in_home("vm/overlay_shares"), F_OK);
    if (!is_sub_guest()) return is_overlaid ? stage_overlay(name, flags) : !mount(name, STAGING, "virtiofs", flags, NULL);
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
