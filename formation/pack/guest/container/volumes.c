/* Mounts a container's volumes. Each row of `vm/volumes` has a path, a volume, a subpath, `ro` or `rw`, and `fill`, `try` or nothing. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../setup/copied.h"
#include "container.h"

/* The same on every architecture. Older C libraries lack their names. */
enum { SYS_OPENAT2 = 437, STAYS_BENEATH = 8 };

struct row {
    const char *path, *volume, *subpath, *access, *fill;
};

/* Wait until no other container is filling one of the volumes. The list is sorted, so two never wait for each other. */
static bool lock_sources(int locks) {
    size_t size = 0;
    for (char *list = read_file(home, "/container/sources", &size), *end = list + size; list < end;) {
        const char *source = next_string(&list);
        struct flock range = {.l_type = F_WRLCK, .l_start = hash_bytes(1, source, strlen(source)) % INT64_MAX, .l_len = 1};
        if (fcntl(locks, F_SETLKW, &range)) return false;
    }
    return true;
}

/* Open a part of a volume, which is created if it is missing. A link in the volume cannot lead out of it. */
static int open_subpath(const char *root, const char *subpath) {
    /* A NAS need not let root search the directory. */
    if (!*subpath) return open(root, O_PATH | O_CLOEXEC);
    uint64_t how[] = {O_PATH | O_CLOEXEC, 0, STAYS_BENEATH};
    int volume = open(root, O_PATH | O_CLOEXEC), part = dup(volume);
    const char *walked = ".";
    for (char *rest = strdup(subpath), *name; part >= 0 && (name = strsep(&rest, "/")) && *name;) {
        mkdirat(part, name, 0755);
        close(part);
        walked = formatted("%s/%s", walked, name);
        part = syscall(SYS_OPENAT2, volume, walked, how, sizeof how);
    }
    shut(&volume);
    return part;
}

static const char *mount_row(const struct row *row) {
    struct stat status;
    const char *root = formatted(RUNTIME EXPORTS "/%s", row->volume);
    if (is_tree_unfinished(root) && access(in_home("vm/maintenance"), F_OK)) return UNFINISHED_IMPORT;
    int part = open_subpath(root, row->subpath);
    if (part < 0 || fstat(part, &status)) return errno == EXDEV ? "its subpath is a link that leaves the volume" : strerror(errno);
    make_mount_point(row->path, !S_ISDIR(status.st_mode));
    if (hides_runtime(row->path)) return "its path is a link to a directory of the guest's system";

    const char *source = formatted("/proc/%d/fd/%d", getpid(), part);
    const char *failure = NULL;
    if (*row->fill && S_ISDIR(status.st_mode)) failure = (strcmp(row->fill, "try") ? fill_shared_volume : fill_nas_volume)(source, row->path);
    if (!failure && mount(source, row->path, NULL, MS_BIND, NULL)) failure = strerror(errno);
    close(part);
    return failure;
}

static const char *seal_row(const struct row *row) {
    if (strcmp(row->access, "ro")) return NULL;
    return mount(NULL, row->path, NULL, MS_REMOUNT | MS_BIND | MS_RDONLY | MS_NODEV, NULL) ? strerror(errno) : NULL;
}

static const char *for_each(const char *(*action)(const struct row *)) {
    size_t size = 0;
    for (char *list = read_file(home, "/vm/volumes", &size), *end = list + size; list < end;) {
        struct row row;
        row.path = next_string(&list);
        row.volume = next_string(&list);
        row.subpath = next_string(&list);
        row.access = next_string(&list);
        row.fill = next_string(&list);
        const char *failure = action(&row);
        if (failure) return formatted("volume %s: %s", row.volume, failure);
    }
    return NULL;
}

const char *mount_container_volumes(int locks) {
    if (!lock_sources(locks)) return failure_of("cannot lock", "the volumes");
    const char *failure = for_each(mount_row);
    return failure ? failure : for_each(seal_row);
}
