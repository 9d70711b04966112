/* `agent shares HOME`: mounts the host directories in `vm/shares`, each line of which has a name, a path, and `ro` or `rw`.
 *
 * Volumes are mounted first, so that new ones are filled from the image. Those inside a share are then moved on top of it.
 * Device files and setuid bits in a share have no effect.
 *
 * Shares that overlap on the host are parts of one file system, so that they have the same locks and pages. `vm/share_parts` has
 * three strings for each share without a device of its own: its name, the share that contains it, and its path in that one.
 *
 * With `vm/overlay_shares`, the host refuses all writes. A writable share then gets an upper layer on the root disk, for this boot.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/xattr.h>
#include <unistd.h>

#include "../agent.h"
#include "../container/container.h"
#include "../on_host/on_host.h"
#include "copied.h"

/* The VM's own, also while one of its containers is being set up. */
#define VM_HOME RUNTIME "/formation"
#define STAGING VM_HOME "/share"
#define SHARE_LAYERS RUNTIME "/disk/shares"
/* With the default of 128, a sequential reader spends most of its time waiting for the server to wake up. */
#define READ_AHEAD_KIB "2048"

enum {
    INERT = MS_NOSUID | MS_NODEV,
    /* The same on every architecture. Older C libraries lack their names. */
    SYS_OPENAT2 = 437,
    STAYS_BENEATH = 8,
    FOLLOWS_NO_LINKS = 4,
    SYS_MOUNT_SETATTR = 442,
    WITH_INNER_MOUNTS = 0x8000,
    MOUNT_READ_ONLY = 1,
    /* The limit of Linux for an extended attribute, and for the list of their names. */
    ATTRIBUTE_SIZE_MAX = 64 * 1024,
    /* A hot-plugged device takes a second or two to appear under emulation. The node waits 15 s for all of them. */
    WAIT_COUNT_MAX = 500,
    WAIT_US = 20 * 1000,
};

struct share {
    char name[40], path[PATH_MAX];
    bool is_read_only;
};

/* Where a share's files are: below `subpath` in the file system with the tag `device`. */
struct origin {
    const char *device, *subpath;
};

static bool read_share(FILE *list, struct share *share) {
    char access[3];
    if (!list || fscanf(list, "%39s %4095s %2s", share->name, share->path, access) != 3) return false;
    share->is_read_only = !strcmp(access, "ro");
    return true;
}

static struct origin origin_of(const char *name) {
    size_t size = 0;
    for (char *list = read_file(VM_HOME, "/vm/share_parts", &size), *end = list + size; list < end;) {
        const char *part = next_string(&list), *device = next_string(&list), *subpath = next_string(&list);
        if (!strcmp(part, name)) return (struct origin){device, subpath};
    }
    return (struct origin){name, "."};
}

static const char *device_path(const char *device) { return formatted(STAGING "-%s", device); }

/* ---- the file systems */

static void copy_attributes(const char *source, const char *path) {
    static char names[ATTRIBUTE_SIZE_MAX], value[ATTRIBUTE_SIZE_MAX];
    ssize_t names_size = listxattr(source, names, sizeof names);
    for (const char *name = names; name < names + names_size; name += strlen(name) + 1) {
        ssize_t size = getxattr(source, name, value, sizeof value);
        if (size >= 0) setxattr(path, name, value, size, 0);
    }
}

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
    copy_attributes(lower, upper);
    /* With these options, neither a recursive chown nor a renamed directory copies any data. */
    const char *options = formatted("lowerdir=%s,upperdir=%s,workdir=%s,redirect_dir=on,metacopy=on", lower, upper, work);
    return !mount("overlay", path, "overlay", flags, options);
}

static bool has_writable_part(const char *device) {
    bool is_found = false;
    FILE *list = fopen(in_home("vm/shares"), "re");
    for (struct share share; read_share(list, &share);)
        is_found |= !share.is_read_only && !strcmp(origin_of(share.name).device, device);
    if (list) fclose(list);
    return is_found;
}

static bool mount_served(const char *device, const char *path, int flags) {
    struct stat root;
    /* The node has given this mount its flags. */
    if (is_on_host()) return !mount(formatted(HOST_MOUNTS "/share-%s", device), path, NULL, MS_BIND | MS_REC, NULL);
    if (mount(device, path, "virtiofs", INERT | flags, NULL)) return false;
    if (!stat(path, &root)) write_text(formatted("/sys/class/bdi/0:%u/read_ahead_kb", minor(root.st_dev)), READ_AHEAD_KIB);
    return true;
}

/* On the host, a share of a single file is a mount on that file, which an overlay does not show. */
static bool copy_mounted_file(const char *lower, const char *path) {
    struct stat directory, file;
    char *source = formatted("%s/" SINGLE_FILE, lower);
    if (!is_on_host() || stat(lower, &directory) || lstat(source, &file) || file.st_dev == directory.st_dev) return true;
    return !S_ISREG(file.st_mode) || run_busybox((char *[]){"cp", "-p", source, (char *)path, NULL});
}

/* Mount a file system at its `device_path`, unless it is there already. */
static bool mount_device(const char *device) {
    const char *path = device_path(device);
    if (mkdir(path, 0700)) return errno == EEXIST;
    bool is_writable = has_writable_part(device);
    if (!is_writable || access(in_home("vm/overlay_shares"), F_OK)) return mount_served(device, path, is_writable ? 0 : MS_RDONLY);
    const char *lower = formatted("%s.lower", path);
    mkdir(lower, 0700);
    if (!mount_served(device, lower, MS_RDONLY) || !mount_scratch_overlay(device, lower, path, INERT)) return false;
    return copy_mounted_file(lower, path) && !umount2(lower, MNT_DETACH);
}

/* ---- the shares */

/* A share of a single file is a directory with only that file. */
static bool bind_file(const char *source, const char *path) {
    const char *file = formatted("%s/" SINGLE_FILE, path);
    if (mount("tmpfs", path, "tmpfs", INERT, "mode=755,size=4k")) return false;
    make_mount_point(file, true);
    return !mount(source, file, NULL, MS_BIND, NULL);
}

/* Open what is now at a path in a share. A service that can write to an outer share may have put a link in its place. */
static int open_in_share(const char *name, const char *path) {
    struct origin origin = origin_of(name);
    uint64_t how[] = {O_PATH | O_CLOEXEC, 0, STAYS_BENEATH | FOLLOWS_NO_LINKS};
    int device = open(device_path(origin.device), O_PATH | O_CLOEXEC);
    const char *subpath = *path ? formatted("%s/%s", origin.subpath, path) : origin.subpath;
    int part = device < 0 ? -1 : syscall(SYS_OPENAT2, device, subpath, how, sizeof how);
    shut(&device);
    return part;
}

static const char *path_of(int fd) { return formatted("/proc/self/fd/%d", fd); }

bool bind_share(const char *name, const char *path) {
    struct stat status;
    int part = open_in_share(name, "");
    const char *source = path_of(part);
    bool is_bound = part >= 0 && !fstat(part, &status)
                    && (S_ISDIR(status.st_mode) ? !mount(source, path, NULL, MS_BIND | MS_REC, NULL) : bind_file(source, path));
    shut(&part);
    return is_bound;
}

int cover_share(const char *name, const char *directory, char **kept, int kept_count) {
    int part = open_in_share(name, ""), originals[kept_count + 1];
    for (int i = 0; i < kept_count; i++) originals[i] = open_in_share(name, kept[i]);
    if (part < 0 || mount(directory, path_of(part), NULL, MS_BIND, NULL)) return puts(failure_of("cannot cover", name)), 1;
    for (int i = 0; i < kept_count; i++) {
        int place = originals[i] < 0 ? -1 : open_in_share(name, kept[i]);
        if (place >= 0 && mount(path_of(originals[i]), path_of(place), NULL, MS_BIND | MS_REC, NULL))
            return puts(failure_of("cannot keep a part of", name)), 1;
    }
    return 0;
}

/* A container has taken the share from its app VM already. */
static bool stage(const struct share *share) {
    bool is_staged = is_sub_guest() ? !mount(formatted(RUNTIME SHARES "/%s", share->name), STAGING, NULL, MS_BIND | MS_REC, NULL)
                                    : mount_device(origin_of(share->name).device) && bind_share(share->name, STAGING);
    /* struct mount_attr: attr_set, attr_clr, propagation, userns_fd. */
    uint64_t attributes[4] = {share->is_read_only ? MOUNT_READ_ONLY : 0};
    return is_staged && !syscall(SYS_MOUNT_SETATTR, AT_FDCWD, STAGING, WITH_INNER_MOUNTS, attributes, sizeof attributes);
}

static bool mount_share(const struct share *share) {
    const char *failure = stage(share) ? cover(share->path, STAGING, false, MS_REC) : strerror(errno);
    umount2(STAGING, MNT_DETACH);
    if (failure) printf("cannot mount the shared directory at %s: %s\n", share->path, failure);
    return !failure;
}

int mount_shares(void) {
    struct share share;
    FILE *list = fopen(in_home("vm/shares"), "re");
    if (!list) return 0;
    mkdir(STAGING, 0700);
    while (read_share(list, &share))
        if (!mount_share(&share)) return 1;
    /* An app VM keeps the file systems for its containers. Any other guest's service would find them there. */
    for (rewind(list); !is_sub_guest() && !is_app_vm() && read_share(list, &share);) umount2(device_path(share.name), MNT_DETACH);
    fclose(list);
    return 0;
}

/* ---- in a running app VM */

static bool find_share(const char *name, struct share *share) {
    bool is_found = false;
    FILE *list = fopen(in_home("vm/shares"), "re");
    while (!is_found && read_share(list, share)) is_found = !strcmp(share->name, name);
    if (list) fclose(list);
    return is_found;
}

/* A container that is starting reads the lists at any time, so an entry takes one write. */
static bool append_entry(const char *list, const char *entry, size_t size) {
    int fd = open(in_home(list), O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0644);
    bool is_written = fd >= 0 && write(fd, entry, size) == (ssize_t)size;
    shut(&fd);
    return is_written;
}

static bool list_share(const char *name, const char *mode, const char *device, const char *subpath) {
    if (find_share(name, &(struct share){0})) return true;
    char part[2 * PATH_MAX];
    size_t size = snprintf(part, sizeof part, "%s%c%s%c%s", name, 0, device, 0, subpath) + 1;
    if (size > sizeof part) return errno = ENAMETOOLONG, false;
    if (strcmp(name, device) && !append_entry("vm/share_parts", part, size)) return false;
    const char *line = formatted("%s " SHARES "/%s %s\n", name, name, mode);
    return append_entry("vm/shares", line, strlen(line));
}

/* The kernel rejects the tag of a device that it has not found yet. */
static bool await_device(const char *device) {
    for (int waits = 0;; usleep(WAIT_US)) {
        /* `mount_device` would take the empty directory of a failed attempt for the file system. A mount point stays. */
        rmdir(device_path(device));
        if (mount_device(device)) return true;
        if (errno != EINVAL || ++waits == WAIT_COUNT_MAX) return false;
    }
}

static bool is_share_mounted(const struct share *share) {
    struct stat own, parent;
    return !stat(share->path, &own) && !stat(SHARES, &parent) && own.st_dev != parent.st_dev;
}

int add_shares(char **arguments) {
    struct share share;
    /* The command of a node that has restarted may still run. */
    if (flock(open(in_home("vm/shares"), O_RDONLY | O_CLOEXEC), LOCK_EX)) return puts(failure_of("cannot lock", "the shares")), 1;
    /* A file system is mounted for writing if any of its listed parts is writable. */
    for (char **each = arguments; *each; each += 4)
        if (!list_share(each[0], each[1], each[2], each[3])) return puts(failure_of("cannot list", each[0])), 1;
    umount2(STAGING, MNT_DETACH);
    for (char **each = arguments; *each; each += 4) {
        if (!find_share(each[0], &share) || !await_device(each[2])) return puts(failure_of("cannot mount", each[0])), 1;
        if (!is_share_mounted(&share) && !mount_share(&share)) return 1;
    }
    return 0;
}
