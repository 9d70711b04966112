/* A container's tmpfs mounts. They belong to its sub-guest, because files and volumes can be mounted inside them. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "container.h"

/* As in formation/core/model/workload/guest.py. */
enum { TMPFS_COUNT_MAX = 32 };

static int mounted[TMPFS_COUNT_MAX], mounted_count;

static bool mount_below_runtime(unsigned long flags, const char *data) {
    return !chdir(RUNTIME) && !mount("tmpfs", "/run", "tmpfs", flags, data) && !mkdir(RUNTIME, 0755)
           && !mount(".", RUNTIME, NULL, MS_MOVE, NULL) && !chdir("/");
}

bool mount_container_tmpfs(const char *path, const char *options) {
    char real[PATH_MAX], *own;
    struct stat covered;
    unsigned long flags = strtoul(options, &own, 10);
    /* As in Docker, the default mode is that of the directory in the image. */
    if (access(path, F_OK)) {
        make_directories(path);
        chmod(path, 01777);
    }
    if (!realpath(path, real) || stat(real, &covered)) return false;
    const char *data = formatted("mode=%o,%s", covered.st_mode & 07777, own + 1);
    errno = EBUSY;
    if (!strcmp(real, "/run")) {
        if (!mount_below_runtime(flags, data)) return false;
    } else if (hides_runtime(real) || mount("tmpfs", real, "tmpfs", flags, data)) {
        return false;
    }
    if (mounted_count < TMPFS_COUNT_MAX) mounted[mounted_count++] = open(real, O_PATH | O_CLOEXEC);
    return true;
}

static int remove_entry(const char *path, const struct stat *status, int kind, struct FTW *place) {
    if (place->level) remove(path);
    return 0;
}

void empty_container_tmpfs(void) {
    for (int i = 0; i < mounted_count; i++)
        if (!fchdir(mounted[i])) nftw(".", remove_entry, WALK_DEPTH_MAX, FTW_DEPTH | FTW_PHYS | FTW_MOUNT);
    chdir("/");
}
