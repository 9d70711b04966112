/* Fills a new volume from the directory that it will cover, with that directory's owner and mode, as Docker does.
 *
 * A volume is new while it is as mke2fs left it: owned by root, mode 755, with nothing but an empty lost+found. That directory
 * becomes the staging area, and its name records the progress, so a fill that a power cut interrupts is finished at the next
 * mount:  lost+found -> COPYING -> COPIED -> removed.  Any other volume only loses an empty lost+found.
 *
 * A shared volume is new while it is empty, because the first service to mount it may have nothing to fill it with.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../agent.h"

#define LOST "lost+found"
#define COPYING ".formation-copying"
#define COPIED ".formation-copied"
/* The directory that a volume is filled from, without the mounts inside it, so that no private file is copied to a disk. */
#define ORIGINAL RUNTIME "/formation/original"
#define NO_SPACE "cannot copy the directory's files into it; is it too small?"

/* RENAME_NOREPLACE of linux/fs.h. */
enum { NO_REPLACE = 1 };

static const char *next_name(DIR *directory) {
    for (struct dirent *entry; directory && (entry = readdir(directory));)
        if (strcmp(entry->d_name, ".") && strcmp(entry->d_name, "..")) return entry->d_name;
    return NULL;
}

static bool has_more_than(int parent, const char *path, int count) {
    DIR *directory = fdopendir(openat(parent, path, O_RDONLY | O_DIRECTORY | O_CLOEXEC));
    while (count >= 0 && next_name(directory)) count--;
    if (directory) closedir(directory);
    return count < 0;
}

static bool has(int volume, const char *name) { return !faccessat(volume, name, F_OK, 0); }

static bool has_default_owner(int volume) {
    struct stat root;
    return !fstat(volume, &root) && !root.st_uid && !root.st_gid && (root.st_mode & 07777) == 0755;
}

static bool is_new(int volume) {
    return has_default_owner(volume) && has(volume, LOST) && !has_more_than(volume, ".", 1) && !has_more_than(volume, LOST, 0);
}

bool run_busybox(char *const *arguments) {
    int status = -1;
    pid_t pid = fork();
    if (!pid) execv(BUSYBOX, arguments), _exit(127);
    return pid > 0 && waitpid(pid, &status, 0) == pid && !status;
}

static bool copy(int volume, const char *root, const char *source) {
    char from[PATH_MAX], to[PATH_MAX];
    snprintf(from, sizeof from, "%s/.", source);
    snprintf(to, sizeof to, "%s/" COPYING, root);
    if (has_more_than(volume, COPYING, 0)) {
        if (!run_busybox((char *[]){"find", to, "-mindepth", "1", "-delete", NULL})) return false;
    }
    if (has_more_than(AT_FDCWD, source, 0) && (!run_busybox((char *[]){"cp", "-a", from, to, NULL}) || syncfs(volume))) return false;
    return !renameat(volume, COPYING, volume, COPIED);
}

static bool take_owner(int volume, const char *source) {
    struct stat original;
    return !stat(source, &original) && !fchown(volume, original.st_uid, original.st_gid) && !fchmod(volume, original.st_mode & 07777);
}

/* NFS has no RENAME_NOREPLACE. */
static void move_up(int from, const char *name, int volume) {
    if (syscall(SYS_renameat2, from, name, volume, name, NO_REPLACE) && errno == EINVAL && !has(volume, name))
        renameat(from, name, volume, name);
}

/* `source` gives the owner and mode; NULL: they stay. */
static bool publish(int volume, const char *root, const char *source) {
    DIR *copied = fdopendir(openat(volume, COPIED, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC));
    for (const char *name; (name = next_name(copied));) {
        move_up(dirfd(copied), name, volume);
        /* What a running service has created meanwhile takes precedence over the image's file. */
        bool is_taken = !fstatat(volume, name, &(struct stat){0}, AT_SYMLINK_NOFOLLOW);
        if (is_taken) remove_tree(formatted("%s/" COPIED "/%s", root, name));
    }
    if (copied) closedir(copied);
    return (!source || take_owner(volume, source)) && !unlinkat(volume, COPIED, AT_REMOVEDIR);
}

static const char *fill(int volume, const char *root, const char *source) {
    if (is_new(volume) && renameat(volume, LOST, volume, COPYING)) return strerror(errno);
    if (has(volume, COPYING) && !copy(volume, root, source)) return NO_SPACE;
    if (has(volume, COPIED) && !publish(volume, root, source)) return strerror(errno);
    unlinkat(volume, LOST, AT_REMOVEDIR);
    return NULL;
}

/* An owner that a service has set, as a job does that prepares the volume for others, is kept. */
static const char *fill_shared(int volume, const char *root, const char *source) {
    if (!has_more_than(volume, ".", 0)) {
        if (has_default_owner(volume) && !take_owner(volume, source)) return strerror(errno);
        if (has_more_than(AT_FDCWD, source, 0) && mkdirat(volume, COPYING, 0700)) return strerror(errno);
    }
    if (has(volume, COPYING) && !copy(volume, root, source)) return NO_SPACE;
    return has(volume, COPIED) && !publish(volume, root, NULL) ? strerror(errno) : NULL;
}

static const char *with_volume(const char *root, const char *source, const char *(*action)(int, const char *, const char *)) {
    int volume = open(root, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (volume < 0) return strerror(errno);
    mkdir(ORIGINAL, 0700);
    /* An interrupted call may have left a directory here. */
    umount2(ORIGINAL, MNT_DETACH);
    const char *failure = mount(source, ORIGINAL, NULL, MS_BIND, NULL) ? strerror(errno) : action(volume, root, ORIGINAL);
    umount2(ORIGINAL, MNT_DETACH);
    close(volume);
    return failure;
}

const char *fill_volume(const char *root, const char *source) { return with_volume(root, source, fill); }

const char *fill_shared_volume(const char *root, const char *source) { return with_volume(root, source, fill_shared); }

const char *fill_nas_volume(const char *root, const char *source) {
    const char *failure = fill_shared_volume(root, source);
    return failure && (has(AT_FDCWD, formatted("%s/" COPYING, root)) || has(AT_FDCWD, formatted("%s/" COPIED, root))) ? failure : NULL;
}
