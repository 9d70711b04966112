/* Replaces a stopped container's upper layers with those on a plugged disk, which has the layout of a plain guest's root disk.
 *
 * The copy is made in ID.replaced, and one rename exchanges the two directories. So that name has the former root afterwards.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <ftw.h>
#include <limits.h>
#include <sched.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/xattr.h>
#include <unistd.h>

#include "container.h"

/* It is an empty directory outside a sub-guest. */
#define SOURCE CONTAINER_ROOT

/* RENAME_EXCHANGE of linux/fs.h, and XATTR_SIZE_MAX of linux/limits.h. */
enum { EXCHANGE = 2, ATTRIBUTES_SIZE_MAX = 65536 };

/* BusyBox omits extended attributes, which have a file's capabilities and mark the directories that hide the image's. */
static int copy_attributes(const char *path, const struct stat *status, int kind, struct FTW *place) {
    static char names[ATTRIBUTES_SIZE_MAX], value[ATTRIBUTES_SIZE_MAX];
    (void)status, (void)kind;
    ssize_t names_size = place->level ? llistxattr(path, names, sizeof names) : 0;
    if (names_size < 0) return 1;
    for (char *list = names; list < names + names_size;) {
        const char *name = next_string(&list);
        ssize_t size = lgetxattr(path, name, value, sizeof value);
        if (size < 0 || lsetxattr(path + strlen(SOURCE "/"), name, value, size, 0)) return 1;
    }
    return 0;
}

/* The mount ends with this process. */
static bool mount_source(const char *serial) {
    char device[NAME_MAX];
    return find_plugged_layer(serial, device, sizeof device) && !unshare(CLONE_NEWNS)
           && !mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL) && !mount(device, SOURCE, "ext4", MS_RDONLY | MS_NODEV, "noload");
}

static bool copy_source(const char *target) {
    return !mkdir(target, 0755) && !chdir(target) && run_busybox((char *[]){"cp", "-a", SOURCE "/.", ".", NULL})
           && !nftw(SOURCE, copy_attributes, WALK_DEPTH_MAX, FTW_PHYS);
}

const char *restore_root(const char *id, const char *serial) {
    const char *own = formatted(UPPER_LAYERS "/%s", id), *other = formatted(UPPER_LAYERS "/%s" REPLACED, id);
    make_directories(own);
    /* `cp` inherits the lock, because it may outlive an interrupted request. */
    int all = open(UPPER_LAYERS, O_RDONLY);
    if (flock(all, LOCK_EX) || !mount_source(serial)) return failure_of("cannot mount", "the saved root");
    if (!remove_tree(other) || !copy_source(other)) {
        remove_tree(other);
        return "cannot copy the saved root; is the app VM's root disk full?";
    }
    bool is_replaced = !syncfs(all) && !syscall(SYS_renameat2, AT_FDCWD, own, AT_FDCWD, other, EXCHANGE) && !fsync(all);
    return is_replaced ? NULL : failure_of("cannot replace", "the root");
}
