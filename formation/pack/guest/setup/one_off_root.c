/* The root of a command of `agent run`: the image's layers below an upper layer that is discarded, with the service's mounts.
 *
 * Volumes, shares, copied files and secrets are the service's own. /run and each tmpfs are new. The command's further mounts are
 * directories that the client has filled, DIRECTORY.N/lower, of which SOURCE is `.` or one file. What the command changes there
 * lands in DIRECTORY.N/upper, from where the client fetches it.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <mntent.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include "../agent.h"

/* Several times a VM's volumes, shares, copied paths and private files together. */
enum { MOUNT_COUNT_MAX = 1024 };

static const char *const NETWORK_FILES[] = {"/etc/hosts", "/etc/hostname", "/etc/resolv.conf"};
enum { NETWORK_FILE_COUNT = sizeof NETWORK_FILES / sizeof *NETWORK_FILES };

struct planned {
    const char *path;
    int source; /* stays valid in the new root */
    const char *tmpfs; /* the options of a new tmpfs, or NULL */
    bool is_read_only;
    int order;
};

static struct planned plan[MOUNT_COUNT_MAX];
static int plan_count;

static bool add_mount(const char *path, const char *source, const char *tmpfs, bool is_read_only) {
    if (plan_count == MOUNT_COUNT_MAX) return errno = EMFILE, false;
    plan[plan_count] = (struct planned){strdup(path), open(source, O_PATH | O_CLOEXEC), tmpfs, is_read_only, plan_count};
    return plan[plan_count].source >= 0 && ++plan_count;
}

/* The kernel lists a tmpfs's own options last, and in this order. */
static const char *tmpfs_options(const struct mntent *row) {
    struct stat status;
    if (strcmp(row->mnt_fsname, "tmpfs") || stat(row->mnt_dir, &status) || !S_ISDIR(status.st_mode)) return NULL;
    const char *size = strstr(row->mnt_opts, "size="), *own = size ? size : strstr(row->mnt_opts, "mode=");
    return strdup(own ? own : "");
}

static const char *plan_service_mounts(void) {
    FILE *table = setmntent("/proc/self/mounts", "re");
    if (!table) return failure_of("cannot read", "/proc/self/mounts");
    for (struct mntent *row; (row = getmntent(table));) {
        const char *path = row->mnt_dir;
        if (!strcmp(path, "/") || !strcmp(path, "/proc") || !strncmp(path, "/proc/", 6)) continue;
        if (!strcmp(path, "/run") && !tmpfs_options(row)) continue;
        /* A mount that another one covers may have no path any more. */
        if (!add_mount(path, path, tmpfs_options(row), false) && errno != ENOENT) return failure_of("cannot open", path);
    }
    endmntent(table);
    add_mount("/run/secrets", "/run/secrets", NULL, false);
    return NULL;
}

/* Mount an overlay at DIRECTORY/merged. The owner and mode of its top are those of `like`. */
static bool mount_overlay(const char *directory, const char *lower, const char *like) {
    struct stat top;
    const char *upper = formatted("%s/upper", directory), *work = formatted("%s/work", directory), *merged = formatted("%s/merged", directory);
    make_directories(upper), make_directories(work), make_directories(merged);
    if (stat(like, &top) || chown(upper, top.st_uid, top.st_gid) || chmod(upper, top.st_mode & 07777)) return false;
    return !mount("overlay", merged, "overlay", 0, formatted("lowerdir=%s,upperdir=%s,workdir=%s", lower, upper, work));
}

/* The mounts of the first boot stage are out of reach, so a layer's disk is found by its serial number and mounted again. */
static const char *mount_layer(const char *directory, const char *name) {
    char device[NAME_MAX];
    if (is_sub_guest()) return formatted(RUNTIME "/layers/%s", name);
    const char *path = formatted("%s/%s", directory, name);
    make_directories(path);
    errno = ENODEV;
    return find_virtio_disk(name, device, sizeof device) && !mount(device, path, "erofs", MS_RDONLY, NULL) ? path : NULL;
}

static const char *mount_root(const char *directory) {
    const char *lower = "";
    for (char *names = read_file(home, "/image/layers", &(size_t){0}), *name; (name = strsep(&names, "\n")) && *name;) {
        const char *path = strcmp(name, "base") ? mount_layer(directory, name) : RUNTIME "/base";
        if (!path) return failure_of("cannot mount the image's", name);
        lower = formatted("%s%s%s", lower, *lower ? ":" : "", path);
    }
    return mount_overlay(directory, lower, "/") ? NULL : failure_of("cannot make a root in", directory);
}

/* Parents come first. Of two mounts with the same path, the command's own covers the service's. */
static int compare(const void *one, const void *other) {
    const struct planned *a = one, *b = other;
    return strcmp(a->path, b->path) ? strcmp(a->path, b->path) : a->order - b->order;
}

static bool apply(const struct planned *entry) {
    struct stat status;
    if (fstat(entry->source, &status)) return false;
    make_directories(S_ISDIR(status.st_mode) ? entry->path : formatted("%.*s", (int)(strrchr(entry->path, '/') - entry->path), entry->path));
    if (access(entry->path, F_OK)) close(open(entry->path, O_WRONLY | O_CREAT | O_CLOEXEC, 0644));
    if (entry->tmpfs) return !mount("tmpfs", entry->path, "tmpfs", MS_NOSUID | MS_NODEV, entry->tmpfs);
    if (mount(formatted("/proc/self/fd/%d", entry->source), entry->path, NULL, MS_BIND, NULL)) return false;
    return !entry->is_read_only || !mount(NULL, entry->path, NULL, MS_REMOUNT | MS_BIND | MS_RDONLY, NULL);
}

const char *enter_one_off_root(const char *directory, const char *workdir, char **mounts, int mount_count) {
    const char *why, *network[NETWORK_FILE_COUNT];
    struct statvfs root;
    if (mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL) || statvfs("/", &root)) return failure_of("cannot isolate", "/");
    if ((why = plan_service_mounts()) || (why = mount_root(directory))) return why;
    for (int i = 0; i < mount_count; i++, mounts += 3) {
        const char *own = formatted("%s.%d", directory, i), *lower = formatted("%s/lower", own);
        if (!mount_overlay(own, lower, lower) || !add_mount(mounts[0], formatted("%s/merged/%s", own, mounts[1]), NULL, !strcmp(mounts[2], "ro")))
            return failure_of("cannot mount", mounts[0]);
    }
    for (int i = 0; i < NETWORK_FILE_COUNT; i++) network[i] = read_file(NETWORK_FILES[i], "", &(size_t){0});
    if (chdir(formatted("%s/merged", directory)) || mount(".", "/", NULL, MS_MOVE, NULL) || chroot(".")) return failure_of("cannot enter", directory);
    make_directories("/etc"), make_directories("/proc");
    for (int i = 0; i < NETWORK_FILE_COUNT; i++)
        if (network[i]) unlink(NETWORK_FILES[i]), write_text(NETWORK_FILES[i], network[i]), chmod(NETWORK_FILES[i], 0644);
    if (mount("proc", "/proc", "proc", MS_NOSUID | MS_NODEV | MS_NOEXEC, NULL)) return failure_of("cannot mount", "/proc");
    qsort(plan, plan_count, sizeof *plan, compare);
    for (int i = 0; i < plan_count; i++) {
        if (!apply(plan + i)) return failure_of("cannot mount", plan[i].path);
        close(plan[i].source);
    }
    make_directories(workdir);
    if (root.f_flag & ST_RDONLY && mount(NULL, "/", NULL, MS_REMOUNT | MS_BIND | MS_RDONLY, NULL)) return failure_of("cannot protect", "/");
    return NULL;
}
