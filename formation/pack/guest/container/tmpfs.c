/* A container's tmpfs mounts. They belong to its sub-guest, because files and volumes can be mounted inside them.
 *
 * In Docker, each run begins with empty ones, and with a new IPC namespace. A crash loop would otherwise fill both.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/msg.h>
#include <sys/sem.h>
#include <sys/shm.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "container.h"

/* As in formation/core/model/workload/guest.py. */
enum { TMPFS_COUNT_MAX = 32 };
enum { TMPFS_MAGIC = 0x01021994 };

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

static void empty_directory(const char *path) { nftw(path, remove_entry, WALK_DEPTH_MAX, FTW_DEPTH | FTW_PHYS | FTW_MOUNT); }

/* IPC_INFO returns the highest index in use, and the STAT commands return the id at an index. */
static void remove_ipc_objects(void) {
    for (int i = shmctl(0, IPC_INFO, &(struct shmid_ds){0}); i >= 0; i--)
        shmctl(shmctl(i, SHM_STAT, &(struct shmid_ds){0}), IPC_RMID, NULL);
    for (int i = semctl(0, 0, IPC_INFO, &(struct semid_ds){0}); i >= 0; i--)
        semctl(semctl(i, 0, SEM_STAT, &(struct semid_ds){0}), 0, IPC_RMID);
    for (int i = msgctl(0, IPC_INFO, &(struct msqid_ds){0}); i >= 0; i--)
        msgctl(msgctl(i, MSG_STAT, &(struct msqid_ds){0}), IPC_RMID, NULL);
}

void empty_container_tmpfs(void) {
    for (int i = 0; i < mounted_count; i++)
        if (!fchdir(mounted[i])) empty_directory(".");
    chdir("/");
    if (!access(in_home("shares_ipc"), F_OK)) return;
    remove_ipc_objects();
    /* A volume may be mounted there. */
    struct statfs system;
    if (!statfs("/dev/shm", &system) && system.f_type == TMPFS_MAGIC) empty_directory("/dev/shm");
}
