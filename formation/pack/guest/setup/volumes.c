/* `agent volumes …`: manages the VM's additional disks, each identified by its serial.
 *
 *   mount                    mount the volumes in `vm/volumes`: name, path, and `ro` or `rw`, each NUL-terminated;
 *                            a name with a colon is that of a file server's volume (attached/nfs_client.c)
 *   add NAME PATH ro|rw      mount a hot-plugged volume
 *   remove NAME              unmount a volume before it is unplugged; fails while a file on it is open
 *   grow                     grow every file system, including the root, to its disk's current size
 *   trim                     after a minute, give the free space of every file system back to the host
 *   sync                     write out every file system on the VM's own disks
 *   flush                    the same, and the host's directories
 *   check PATH…              open each host directory, and print its error number and, unless it is overlaid, its inode
 *   tree PATH read|write     transfer files for a client (tree.c)
 *   share NAME ro|rw DEVICE SUBPATH…   mount host directories that a running app VM has gained (shares.c)
 *   cover SHARE PATH KEPT…   let a directory of a volume take the place of a share (shares.c)
 *   seal                     stop all writes before power-off
 *
 * Commands are idempotent, because the host may have missed the first response. A failure prints the reason and returns 1.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <mntent.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../on_host/on_host.h"

enum {
    /* A hot-plugged disk takes a second or two to appear under emulation. */
    WAIT_COUNT_MAX = 250,
    WAIT_US = 20 * 1000,
    /* A starting container has all volumes for a moment. */
    RELEASE_WAIT_COUNT_MAX = 25,
    LIST_SIZE_MAX = 64 * 1024,
    /* Blocks that were freed without `discard`, or just before a power cut, are trimmed once the service has started. */
    TRIM_DELAY_S = 60,
    /* On a file server, only files that are still open have unwritten data. */
    SYNC_TIMEOUT_MS = 3000,
    POLL_US = 10 * 1000,
    GROUP_SIZE = 128 * 1024 * 1024,
    DESCRIPTOR_SIZE = 64,
    META_BG = 0x10,
    BLOCK_UNINIT = 2,
};

#define LIST "/run/formation/formation/vm/volumes"
#define MAINTENANCE "/run/formation/formation/vm/maintenance"
/* FITRIM of linux/fs.h: start, length and the smallest extent, in bytes. */
#define TRIM _IOWR('X', 121, uint64_t[3])
/* linux/ext4: the new size in the file system's blocks. */
#define RESIZE_EXT4 _IOW('f', 16, uint64_t)

static int refuse(const char *name, const char *why) {
    printf("volume %s: %s\n", name, why);
    return 1;
}

static bool is_mounted(const char *device, const char *path) {
    bool found = false;
    FILE *table = setmntent("/proc/self/mounts", "re");
    for (struct mntent *row; table && (row = getmntent(table));)
        if (!strcmp(row->mnt_dir, path)) found = !strcmp(row->mnt_fsname, device);
    if (table) endmntent(table);
    return found;
}

/* In a sealed clone, the access times show which files a service has read. */
static unsigned long writable_flags(void) { return access(SEALED, F_OK) ? MS_NOATIME | MS_NODEV : MS_NODEV; }

/* With `discard`, the blocks of a deleted file become a hole in the disk's file on the host. */
static const char *mount_writable(const char *device, const char *path) {
    mkdir(VOLUME_STAGING, 0700);
    /* An interrupted call may have left a volume here. */
    umount2(VOLUME_STAGING, MNT_DETACH);
    if (mount(device, VOLUME_STAGING, "ext4", writable_flags(), "discard")) return strerror(errno);
    recover_tree(VOLUME_STAGING);
    const char *failure = fill_volume(VOLUME_STAGING, path);
    if (!failure && mount(VOLUME_STAGING, path, NULL, MS_BIND, NULL)) failure = strerror(errno);
    umount2(VOLUME_STAGING, MNT_DETACH);
    return failure;
}

static int add(const char *name, const char *path, const char *mode) {
    char device[16];
    int waits = 0;
    while (!find_virtio_disk(name, device, sizeof device) && waits++ < WAIT_COUNT_MAX) usleep(WAIT_US);
    if (waits > WAIT_COUNT_MAX) return refuse(name, "its disk did not appear");
    if (is_mounted(device, path)) return 0;
    make_directories(path);
    if (hides_runtime(path)) return refuse(name, "its path is a link to a directory of the guest's system");
    const char *failure = NULL;
    if (strcmp(mode, "ro")) failure = mount_writable(device, path);
    else if (mount(device, path, "ext4", MS_NOATIME | MS_NODEV | MS_RDONLY, NULL)) failure = strerror(errno);
    /* In an app VM, only the containers that mount the volume are refused. */
    if (!failure && !is_app_vm() && is_tree_unfinished(path) && access(MAINTENANCE, F_OK)) {
        umount2(path, MNT_DETACH);
        failure = UNFINISHED_IMPORT;
    }
    return failure ? refuse(name, failure) : 0;
}

static int add_shared(const char *source, const char *path, const char *mode) {
    make_directories(path);
    if (hides_runtime(path)) return refuse(source, "its path is a link to a directory of the guest's system");
    const char *failure = mount_shared(source, path, mode);
    return failure ? refuse(source, failure) : 0;
}

static int add_listed(void) {
    char list[LIST_SIZE_MAX + 1];
    int fd = open(LIST, O_RDONLY | O_CLOEXEC), status = 0;
    if (fd < 0) return 0;
    ssize_t size = read(fd, list, LIST_SIZE_MAX);
    close(fd);
    list[size < 0 ? 0 : size] = 0;
    for (char *name = list; !status && name < list + size;) {
        char *path = name + strlen(name) + 1, *mode = path + strlen(path) + 1;
        status = (strchr(name, ':') ? add_shared : add)(name, path, mode);
        name = mode + strlen(mode) + 1;
    }
    return status;
}

static void grow(const char *device, const char *path) {
    struct statfs filesystem;
    int disk = open(device, O_RDONLY | O_CLOEXEC), fd = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    off_t size = lseek(disk, 0, SEEK_END);
    uint32_t present = 0;
    /* The superblock's count. A node in a container may lack the capability even for a resize that changes nothing. */
    pread(disk, &present, sizeof present, 1024 + 4);
    if (size > 0 && !fstatfs(fd, &filesystem) && size / filesystem.f_bsize != present) {
        uint64_t blocks = size / filesystem.f_bsize;
        int waits = 0, failed;
        /* EBUSY: another process is resizing the file system. */
        while ((failed = ioctl(fd, RESIZE_EXT4, &blocks)) && errno == EBUSY && waits++ < WAIT_COUNT_MAX) usleep(WAIT_US);
        if (failed && errno != EROFS) printf("%s: cannot grow: %s\n", path, strerror(errno));
    }
    shut(&disk);
    shut(&fd);
}

/* Whether no mount namespace has the disk mounted. */
static bool is_released(const char *device) {
    for (int waits = 0; waits < RELEASE_WAIT_COUNT_MAX; waits++, usleep(WAIT_US)) {
        int fd = open(device, O_RDONLY | O_EXCL | O_CLOEXEC);
        if (fd >= 0) return !close(fd);
    }
    return false;
}

static int remove_disk(const char *name) {
    char device[16], path[PATH_MAX];
    if (!find_virtio_disk(name, device, sizeof device)) return 0;
    for (bool found = true; found;) {
        found = false;
        FILE *table = setmntent("/proc/self/mounts", "re");
        for (struct mntent *row; table && !found && (row = getmntent(table));) {
            found = !strcmp(row->mnt_fsname, device);
            if (found) snprintf(path, sizeof path, "%s", row->mnt_dir);
        }
        if (table) endmntent(table);
        if (found && umount2(path, 0)) return refuse(name, errno == EBUSY ? "the guest uses it" : strerror(errno));
    }
    if (!is_app_vm() || is_released(device)) return 0;
    mount(device, formatted(EXPORTS "/%s", name), "ext4", writable_flags(), "discard");
    return refuse(name, "a container uses it");
}

/* Groups that were never used are skipped. They are most of a growing disk, and each would take memory, and be copied again. */
static void trim(const char *device, const char *path) {
    unsigned char super[1024], group[DESCRIPTOR_SIZE];
    int fd = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC), disk = open(device, O_RDONLY | O_CLOEXEC);
    /* Blocks of 4 KiB, and one table of descriptors: Documentation/filesystems/ext4/super.rst in Linux. */
    bool is_usual = pread(disk, super, sizeof super, 1024) == sizeof super && super[0x18] == 2 && !(super[0x60] & META_BG) &&
                    super[0xFE] == DESCRIPTOR_SIZE;
    if (!is_usual) ioctl(fd, TRIM, (uint64_t[]){0, UINT64_MAX, 0});
    uint64_t count = is_usual ? lseek(disk, 0, SEEK_END) / GROUP_SIZE : 0;
    for (uint64_t index = 0; index < count && pread(disk, group, sizeof group, 4096 + index * sizeof group) > 0; index++)
        if (!(group[0x12] & BLOCK_UNINIT) && ioctl(fd, TRIM, (uint64_t[]){index * GROUP_SIZE, GROUP_SIZE, 0})) break;
    close(disk);
    close(fd);
}

static void sync_disk(const char *device, const char *path) {
    (void)device;
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd >= 0) syncfs(fd), close(fd);
}

static void seal(const char *device, const char *path) {
    (void)device;
    mount(NULL, path, NULL, MS_REMOUNT | MS_RDONLY, NULL);
}

/* Call `action` once for each writable file system on the VM's disks, regardless of bind mounts. */
static int for_each(void (*action)(const char *device, const char *path)) {
    const char *seen = "";
    FILE *table = setmntent("/proc/self/mounts", "re");
    for (struct mntent *row; table && (row = getmntent(table));) {
        const char *device = row->mnt_fsname;
        if (strncmp(device, "/dev/vd", 7) || strstr(seen, formatted("%s ", device))) continue;
        seen = formatted("%s%s ", seen, device);
        if (!hasmntopt(row, "ro")) action(device, row->mnt_dir);
    }
    if (table) endmntent(table);
    return 0;
}

/* `sync` would also wait for a NAS. */
static int flush(void) {
    FILE *table = setmntent("/proc/self/mounts", "re");
    for (struct mntent *row; table && (row = getmntent(table));)
        if (!strcmp(row->mnt_type, "virtiofs")) sync_disk(row->mnt_fsname, row->mnt_dir);
    if (table) endmntent(table);
    return for_each(sync_disk);
}

void sync_guest(void) {
    static bool is_server_gone;
    /* A container need not wait for the volumes of others, nor an app for those of its host. */
    if (is_sub_guest() || is_on_host() || !access(in_home("nas"), F_OK)) {
        flush();
        return;
    }
    if (access(in_home("has_shared"), F_OK)) return sync();
    for_each(sync_disk);
    pid_t pid = is_server_gone ? -1 : fork();
    if (!pid) sync(), _exit(0);
    for (int64_t until_ms = now_ms() + SYNC_TIMEOUT_MS; pid > 0 && !waitpid(pid, NULL, WNOHANG); usleep(POLL_US))
        if ((is_server_gone = now_ms() > until_ms)) return;
}

/* Opening always reaches the host, and takes one of its descriptors. */
static int check_shares(char **paths) {
    enum { FUSE_MAGIC = 0x65735546 };
    for (; *paths; paths++) {
        struct stat status = {0};
        struct statfs system = {0};
        int fd = open(*paths, O_RDONLY | O_CLOEXEC);
        int error = fd < 0 || fstat(fd, &status) || fstatfs(fd, &system) ? errno : 0;
        printf("%d %llu\n", error, system.f_type == FUSE_MAGIC ? (unsigned long long)status.st_ino : 0);
        shut(&fd);
    }
    return 0;
}

int manage_volumes(int count, char **arguments) {
    const char *verb = count ? arguments[0] : "";
    if (!strcmp(verb, "mount")) return add_listed();
    if (!strcmp(verb, "add") && count == 4)
        return add(arguments[1], arguments[2], arguments[3]) || mount_private_files(arguments[2]);
    if (!strcmp(verb, "tree") && count == 3) return serve_tree(arguments[1], !strcmp(arguments[2], "write"));
    if (!strcmp(verb, "cover") && count >= 3) return cover_share(arguments[1], arguments[2], arguments + 3, count - 3);
    if (!strcmp(verb, "share") && count % 4 == 1) return add_shares(arguments + 1);
    if (!strcmp(verb, "grow")) return for_each(grow);
    if (!strcmp(verb, "trim")) return sleep(TRIM_DELAY_S), for_each(trim);
    if (!strcmp(verb, "sync")) return for_each(sync_disk);
    if (!strcmp(verb, "flush")) return flush();
    if (!strcmp(verb, "check")) return check_shares(arguments + 1);
    if (!strcmp(verb, "seal")) return for_each(seal);
    return !strcmp(verb, "remove") && count == 2 ? remove_disk(arguments[1]) : 2;
}
