/* `agent copied HOME VERB`: files and directories from the owner's machine, which cover the image's as bind mounts do.
 *
 *   mount      update and mount each path in `vm/copied`: its archive's name, path, `ro` or `rw`, and its volume's name or nothing
 *              For a part of a volume, the name is `bound` with flags, and the last string is its source; see bound.c
 *   seal       make the read-only ones so, once nothing needs a mount point in them
 *   written    return 1 if the service has put data into one of their volumes
 *   release    unmount them all in a guest without its service, because a file that is a mount point cannot be replaced
 *
 * The files are in the path's volume if it has one, in memory if they are private and read-only, and otherwise on the root disk.
 * Volumes are mounted first, so that new ones are filled from the image. Mounts below a copied path are then moved on top of it.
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
#include <sys/vfs.h>
#include <unistd.h>

#include "../agent.h"
#include "copied.h"

/* More than a VM's volumes, shares and tmpfs mounts together. */
enum { INNER_COUNT_MAX = 128 };

#define IN_IMAGE "/.formation-copied"
#define IN_MEMORY RUNTIME "/formation/copied"

struct entry {
    const char *name, *path, *access, *volume;
};

static int refuse(const struct entry *entry, const char *why) {
    printf("cannot copy files to %s: %s\n", entry->path, why);
    return 1;
}

static bool is_below(const char *path, const char *directory) {
    return !strncmp(path, directory, strlen(directory)) && path[strlen(directory)] == '/';
}

/* Store the outermost mount points below a directory. Returns their number. */
static int find_inner(const char *directory, char **paths) {
    int count = 0;
    FILE *table = setmntent("/proc/self/mounts", "re");
    for (struct mntent *row; table && count < INNER_COUNT_MAX && (row = getmntent(table));)
        if (is_below(row->mnt_dir, directory)) paths[count++] = strdup(row->mnt_dir);
    if (table) endmntent(table);
    for (int i = 0; i < count; i++)
        for (int other = 0; paths[i] && other < count; other++)
            if (other != i && paths[other] && (is_below(paths[i], paths[other]) || !strcmp(paths[i], paths[other]))) paths[i] = NULL;
    return count;
}

const char *cover(const char *path, const char *source, bool is_file, int flags) {
    char real[PATH_MAX], link[32], *inner[INNER_COUNT_MAX];
    int fds[INNER_COUNT_MAX];
    struct stat status;
    make_mount_point(path, is_file);
    if (!realpath(path, real) || stat(real, &status)) return "cannot create the mount point; is it inside a read-only volume?";
    if (hides_runtime(real)) return "it is a link to a directory of the guest's system";
    if (S_ISDIR(status.st_mode) == is_file) return is_file ? "the source is a file, but this is a directory" : "this is a file";
    int count = find_inner(real, inner);
    for (int i = 0; i < count; i++) fds[i] = inner[i] ? open(inner[i], O_PATH | O_CLOEXEC) : -1;
    if (mount(source, real, NULL, MS_BIND | flags, NULL)) return strerror(errno);
    for (int i = 0; i < count; i++) {
        if (fds[i] < 0 || fstat(fds[i], &status)) continue;
        make_mount_point(inner[i], !S_ISDIR(status.st_mode));
        snprintf(link, sizeof link, "/proc/self/fd/%d", fds[i]);
        if (mount(link, inner[i], NULL, MS_MOVE, NULL)) return "one of the files is where a volume is mounted";
        close(fds[i]);
    }
    return NULL;
}

/* The supervisor copies these lines to the service's log. */
static void note_refusal(const struct entry *entry, const char *reason) {
    int fd = open(in_home("notes"), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    dprintf(fd, "formation: edits of the files for %.200s were not applied, because %.200s\n", entry->path, reason);
    close(fd);
}

static int open_volume(const struct entry *entry, char *directory) {
    snprintf(directory, PATH_MAX, TREES "/volume-%s", entry->volume);
    return open(directory, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
}

static int open_directory(const struct entry *entry, bool is_in_memory, char *directory) {
    if (!is_in_memory && mkdir(TREES, 0700)) chmod(TREES, 0700);
    if (*entry->volume) return open_volume(entry, directory);
    unsigned long long key = hash_bytes(1, entry->path, strlen(entry->path));
    snprintf(directory, PATH_MAX, "%s/tree-%016llx", is_in_memory ? IN_MEMORY : TREES, key);
    mkdir(directory, 0755);
    return open(directory, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
}

/* Whether a path leads to a volume or a share, and not to what only a sub-guest may see. */
static bool is_on_disk(const char *path) {
    enum { EXT4_MAGIC = 0xEF53, FUSE_MAGIC = 0x65735546, OVERLAY_MAGIC = 0x794C7630 };
    struct statfs system;
    if (hides_runtime(path) || statfs(path, &system)) return false;
    /* A clone's writable shares are overlays. */
    if (system.f_type == OVERLAY_MAGIC) return !access(in_home("vm/overlay_shares"), F_OK);
    return system.f_type == EXT4_MAGIC || system.f_type == FUSE_MAGIC;
}

static int mount_bound(const struct entry *entry) {
    char source[PATH_MAX];
    chmod(TREES, 0700);
    snprintf(source, sizeof source, "%s", entry->volume);
    enum source_state state = prepare_source(source, entry->name, entry->path, !strcmp(entry->access, "rw"));
    if (state == SOURCE_AWAITED && !access(in_home("vm/maintenance"), F_OK)) return 0;
    if (state != SOURCE_AWAITED && is_sub_guest() && !is_on_disk(source)) return refuse(entry, "a link leads out of their volume");
    const char *reason = state == SOURCE_AWAITED ? "its files have not arrived; run formation up in the project's directory"
                                                 : cover(entry->path, source, state == SOURCE_FILE, 0);
    return reason ? printf("cannot mount %s: %s\n", entry->path, reason), 1 : 0;
}

static bool is_bound(const struct entry *entry) { return !strncmp(entry->name, "bound ", strlen("bound ")); }

static int mount_entry(const struct entry *entry) {
    if (is_bound(entry)) return mount_bound(entry);
    static uid_t uid = -1;
    static gid_t gid;
    char path[PATH_MAX];
    const char *reason;
    struct content content = {0};
    if (uid == (uid_t)-1) service_owner(&uid, &gid);
    for (int i = 0; i < PART_COUNT; i++) {
        snprintf(path, sizeof path, "%s/%s", i ? IN_MEMORY : IN_IMAGE, entry->name);
        if (!open_archive(&content, i, path)) return refuse(entry, "their archive is damaged");
    }
    if (!*content.header.magic) return refuse(entry, "neither the image nor the secrets have them; run formation up again");
    int root = open_directory(entry, !content.parts[0].start && !strcmp(entry->access, "ro"), path);
    /* A file server keeps the owner that a client has given the directory. */
    struct stat owner = {.st_uid = uid, .st_gid = gid};
    if (is_below(entry->path, EXPORTS)) fstat(root, &owner);
    /* Of the containers that share a volume, only a writer that is not root takes the files. */
    if (*entry->volume && is_sub_guest() && (!uid || !strcmp(entry->access, "ro"))) fstat(root, &owner);
    if (root < 0 || !update_tree(root, &content, owner.st_uid, owner.st_gid, &reason)) return refuse(entry, strerror(errno));
    close(root);
    if (reason) note_refusal(entry, reason);
    if (content.header.is_file) strcat(path, "/" SINGLE_FILE);
    return (reason = cover(entry->path, path, content.header.is_file, 0)) ? refuse(entry, reason) : 0;
}

static int seal_entry(const struct entry *entry) {
    if (strcmp(entry->access, "ro")) return 0;
    if (!mount(NULL, entry->path, NULL, MS_REMOUNT | MS_BIND | MS_RDONLY | (is_bound(entry) ? MS_NODEV : 0), NULL)) return 0;
    return is_bound(entry) && !access(in_home("vm/maintenance"), F_OK) ? 0 : refuse(entry, strerror(errno));
}

static int check_entry(const struct entry *entry) {
    return *entry->volume && !is_bound(entry) && is_tree_written(open_volume(entry, (char[PATH_MAX]){""}));
}

static int release_entry(const struct entry *entry) {
    umount2(entry->path, MNT_DETACH);
    return 0;
}

int manage_copied(const char *verb) {
    int (*action)(const struct entry *) = !strcmp(verb, "mount")     ? mount_entry
                                          : !strcmp(verb, "seal")    ? seal_entry
                                          : !strcmp(verb, "written") ? check_entry
                                          : !strcmp(verb, "release") ? release_entry
                                                                     : NULL;
    size_t size = 0;
    int status = action ? 0 : 2;
    for (char *list = read_file(home, "/vm/copied", &size), *start = list; !status && list && list < start + size;) {
        struct entry entry;
        entry.name = next_string(&list), entry.path = next_string(&list);
        entry.access = next_string(&list), entry.volume = next_string(&list);
        status = action(&entry);
    }
    return status;
}
