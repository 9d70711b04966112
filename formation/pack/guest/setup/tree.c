/* `agent volumes tree ROOT read|write`: lets a client list, read and change the files of the volume that is mounted at ROOT.
 *
 * The client makes all decisions (formation/client/trees). Requests come on standard input. The first failure ends the program.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <mntent.h>
#include <sched.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../agent.h"
#include "tree.h"

enum {
    /* The program of an interrupted client may still be in a sync. */
    LOCK_WAIT_COUNT_MAX = 300,
    LOCK_WAIT_US = 100 * 1000,
    MOUNT_COUNT_MAX = 1024,
    BUFFER_SIZE = 256 * 1024,
};

static void respond(struct head head, const char *name, const void *data, size_t size) {
    head.name_size = strlen(name);
    head.data_size = size;
    fwrite(&head, sizeof head, 1, stdout);
    fputs(name, stdout);
    fwrite(data, 1, size, stdout);
}

static _Noreturn void fail(const char *name) {
    const char *reason = strerror(errno);
    respond((struct head){.kind = FAILURE, .mode = errno}, name, reason, strlen(reason));
    exit(1);
}

/* A running service may remove or replace a file at any time. */
static void fail_unless_gone(const char *name) {
    if (errno != ENOENT && errno != ENOTDIR && errno != ELOOP && errno != ENXIO) fail(name);
}

static struct head head_of(const struct stat *status) {
    int64_t limit_s = INT64_MAX / 1000000000 - 1, time_s = status->st_mtim.tv_sec;
    return (struct head){
        .kind = ENTRY, .mode = status->st_mode, .uid = status->st_uid, .gid = status->st_gid,
        .size = S_ISREG(status->st_mode) ? status->st_size : 0,
        .modified_ns = (time_s > limit_s ? limit_s : time_s) * 1000000000 + status->st_mtim.tv_nsec,
        .inode = S_ISREG(status->st_mode) && status->st_nlink > 1 ? status->st_ino : 0,
    };
}

/* With a `parent`, which is the path of `directory`, the description includes the extended attributes. */
static void describe(int directory, const char *name, const char *parent) {
    static char data[BLOCK_SIZE_MAX], path[2 * PATH_MAX];
    struct stat status;
    ssize_t size = 0;
    if (fstatat(directory, name, &status, AT_SYMLINK_NOFOLLOW)) return fail_unless_gone(name);
    if (S_ISLNK(status.st_mode)) {
        size = readlinkat(directory, name, data, PATH_MAX);
    } else if (parent) {
        snprintf(path, sizeof path, "%s/%s", parent, name);
        size = encode_attributes(path, data);
    }
    if (size < 0) return fail_unless_gone(name);
    respond(head_of(&status), name, data, size);
}

static void list(const char *name, uint64_t count, bool has_attributes) {
    int fd = open(name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    DIR *directory = fd < 0 ? NULL : fdopendir(fd);
    if (!directory) return fail_unless_gone(name);
    for (struct dirent *entry; errno = 0, count && (entry = readdir(directory));)
        if (strcmp(entry->d_name, ".") && strcmp(entry->d_name, "..")) describe(fd, entry->d_name, has_attributes ? name : NULL), count--;
    if (errno) fail_unless_gone(name);
    closedir(directory);
}

/* Send the blocks of a file that are not all zero, or add them to `hash`. */
static void read_blocks(int fd, const char *name, uint64_t size, struct sha256 *hash) {
    static char block[BLOCK_SIZE_MAX];
    for (uint64_t offset = 0; offset < size; offset += sizeof block) {
        ssize_t got = pread(fd, block, size - offset < sizeof block ? size - offset : sizeof block, offset);
        if (got < 0) fail(name);
        if (!got) return;
        if (!block[0] && !memcmp(block, block + 1, got - 1)) {
            off_t next = lseek(fd, offset + got, SEEK_DATA);
            if (next < 0 && errno == ENXIO) return;
            if (next >= (off_t)(offset + sizeof block)) offset = (next / sizeof block - 1) * sizeof block;
        } else if (hash) {
            sha256_add(hash, &offset, sizeof offset);
            sha256_add(hash, block, got);
        } else {
            respond((struct head){.kind = BLOCK, .size = offset}, "", block, got);
        }
    }
}

static void read_content(const char *name, bool is_hashed) {
    struct stat status;
    struct sha256 hash;
    uint8_t digest[SHA256_SIZE];
    int fd = open(name, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC);
    if (fd < 0) return fail_unless_gone(name);
    if (fstat(fd, &status)) fail(name);
    if (S_ISREG(status.st_mode) && is_hashed) {
        sha256_begin(&hash);
        read_blocks(fd, name, status.st_size, &hash);
        sha256_end(&hash, digest);
        respond(head_of(&status), "", digest, sizeof digest);
    } else if (S_ISREG(status.st_mode)) {
        respond(head_of(&status), "", "", 0);
        read_blocks(fd, name, status.st_size, NULL);
    }
    close(fd);
}

static bool is_within(const char *path, const char *directory) {
    size_t size = strlen(directory);
    return size == 1 || (!strncmp(path, directory, size) && (!path[size] || path[size] == '/'));
}

/* Leave only the volume in view. Other volumes and private files may be mounted inside it, and a mount point cannot be renamed. */
static void isolate(void) {
    static char *points[MOUNT_COUNT_MAX];
    char root[PATH_MAX];
    int count = 0;
    if (!getcwd(root, sizeof root)) fail(".");
    if (!unshare(CLONE_NEWNS) && !mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL)) {
        FILE *table = setmntent("/proc/self/mounts", "re");
        for (struct mntent *row; table && count < MOUNT_COUNT_MAX && (row = getmntent(table));)
            if (!is_within(root, row->mnt_dir)) points[count++] = strdup(row->mnt_dir);
        if (table) endmntent(table);
        while (count--) umount2(points[count], MNT_DETACH);
    }
    if (chroot(".") && errno != EPERM) fail(".");
}

/* Returns the descriptor that holds the lock. */
static int lock_volume(void) {
    int root = open(".", O_RDONLY | O_CLOEXEC), waits = 0;
    while (flock(root, LOCK_EX | LOCK_NB)) {
        if (errno != EWOULDBLOCK || waits++ == LOCK_WAIT_COUNT_MAX) fail(".");
        usleep(LOCK_WAIT_US);
    }
    if (!finish_transaction()) fail(STATE_DIRECTORY);
    return root;
}

/* Outside a guest, any directory will do. */
static bool is_volume(const char *root) {
    struct stat own, parent;
    int fd = open(root, O_PATH | O_CLOEXEC);
    bool is_mounted = !fstat(fd, &own) && !fstatat(fd, "..", &parent, 0) && own.st_dev != parent.st_dev;
    close(fd);
    return is_mounted || access(AGENT, F_OK);
}

int serve_tree(const char *root, bool may_write) {
    static struct message request;
    static char input[BUFFER_SIZE], output[BUFFER_SIZE], opened[PATH_MAX];
    setvbuf(stdin, input, _IOFBF, sizeof input);
    setvbuf(stdout, output, _IOFBF, sizeof output);
    fcntl(0, F_SETPIPE_SZ, BUFFER_SIZE);
    umask(0);
    if (!is_volume(root)) errno = ENOMEDIUM, fail(root);
    if (chdir(root)) fail(root);
    isolate();
    if (may_write) lock_volume();
    else if (has_journal()) close(lock_volume());
    while (read_message(stdin, &request)) {
        int kind = request.head.kind;
        if (kind == OPEN) strcpy(opened, request.name);
        if (kind == COMMIT) signal(SIGHUP, SIG_IGN);
        bool has_attributes = request.head.mode == WITH_ATTRIBUTES;
        if (kind == STAT) describe(AT_FDCWD, request.name, has_attributes ? "." : NULL);
        else if (kind == LIST) list(request.name, request.head.size, has_attributes);
        else if (kind == READ || kind == HASH) read_content(request.name, kind == HASH);
        else if (kind != END && (errno = EPERM, !may_write || !apply_change(&request))) fail(*request.name ? request.name : opened);
        if (kind <= HASH || kind == END) respond((struct head){.kind = END}, "", "", 0), fflush(stdout);
    }
    return 0;
}
