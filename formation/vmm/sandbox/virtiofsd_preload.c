/* Preloaded into virtiofsd: corrects what none of its options can. See preload.py.
 *
 * 1. Files of different file systems get different inode numbers, because the guest sees one device.
 * 2. A write is appended only if the guest appends. The C program would also append the pages of a mapped file.
 * 3. Lookups slow down while descriptors are running out, so that the guest has time to forget files.
 * 4. A guest gets only ACLs that it can parse. Any other response would fail its permission checks.
 * 5. A file that the guest removes during the trial of an update is kept.
 * 6. Listings omit the directory of kept files.
 * 7. A panic ends the Rust program, which would otherwise lose one thread and never respond again.
 * 8. The Rust program rejects the name of an attribute that is not UTF-8. Up to 1.13, it would panic.
 *
 * It is linked without a C library, and uses the one of the process. It makes only the system calls that the seccomp filters of
 * both programs permit. Sources: QEMU 7.2, tools/virtiofsd; virtiofsd 1.13; Linux 6.1, fs/fuse/acl.c and include/uapi/linux/fuse.h.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/uio.h>
#include <time.h>

/* Gives a function the name of the one that it replaces, whatever this C library's headers declare for that name. */
#define EXPORT(function, name) __typeof__(function) exported_##name __asm__(#name) __attribute__((alias(#function)))

/* Set by virtiofsd.py. */
static dev_t own_device;
static long paced_from_count, descriptor_count_max;

static unsigned long long setting(const char *name) {
    unsigned long long value = 0;
    for (const char *digit = getenv(name); digit && *digit; digit++) value = 10 * value + *digit - '0';
    return value;
}

__attribute__((constructor)) static void read_settings(void) {
    own_device = setting("FORMATION_DEVICE");
    paced_from_count = setting("FORMATION_PACED_FROM");
    descriptor_count_max = setting("FORMATION_DESCRIPTORS");
}

static long call(long number, long a, long b, long c, long d, long e, long f) {
    static long (*next)(long, ...);
    if (!next) next = dlsym(RTLD_NEXT, "syscall");
    return next(number, a, b, c, d, e, f);
}

static long fail(int error) {
    errno = error;
    return -1;
}

/* Rust unwinds the stack of a thread that panics. The status is that of a panic in the main thread. */
static void end_at_panic(void) { call(SYS_exit_group, 101, 0, 0, 0, 0, 0); }
EXPORT(end_at_panic, _Unwind_RaiseException);

/* ---- inode numbers */

/* The fields of struct statx that are needed here. Older C libraries lack it. */
struct extended_status {
    char before_inode[32];
    uint64_t inode;
    char before_device[96];
    uint32_t major, minor;
};

/* The device goes into bits 32 to 52, so that the number stays exact in JavaScript. Most have either no major or a small minor. */
static uint64_t unique_inode(uint64_t inode, dev_t device) {
    if (device == own_device) return inode;
    uint64_t tag = major(device) ? 1 << 20 | major(device) % 512 << 11 | minor(device) % 2048 : minor(device);
    return inode ^ tag << 32;
}

static int get_extended_status(int directory, const char *path, int flags, unsigned mask, struct extended_status *status) {
    int result = call(SYS_statx, directory, (long)path, flags, mask, (long)status, 0);
    if (!result) status->inode = unique_inode(status->inode, makedev(status->major, status->minor));
    return result;
}
EXPORT(get_extended_status, statx);

static int get_status(int directory, const char *path, struct stat *status, int flags) {
    int result = call(SYS_newfstatat, directory, (long)path, (long)status, flags, 0, 0);
    if (!result) status->st_ino = unique_inode(status->st_ino, status->st_dev);
    return result;
}
EXPORT(get_status, fstatat64);

#include "virtiofsd_removals.c"

/* ---- listings */

/* PostgreSQL would not initialize a folder that has this directory, MariaDB would take it for a database, and others would index,
 * synchronize or delete its files. It is `hidden.REPLACED`. */
#define UNLISTED ".formation-replaced"

/* struct linux_dirent64, which is also the C library's struct dirent64. */
struct listed {
    uint64_t inode, next_offset;
    uint16_t size;
    uint8_t type;
    char name[];
};

/* For the C program. */
static struct listed *read_entry(DIR *directory) {
    static struct listed *(*next)(DIR *);
    if (!next) next = dlsym(RTLD_NEXT, "readdir64");
    struct listed *entry = next(directory);
    return entry && !strcmp(entry->name, UNLISTED) ? next(directory) : entry;
}
EXPORT(read_entry, readdir64);

/* For the Rust program. */
static long read_entries(int fd, char *entries, long capacity) {
    long size = call(SYS_getdents64, fd, (long)entries, capacity, 0, 0, 0);
    for (long at = 0, end; at < size; at = end) {
        const struct listed *entry = (const struct listed *)(entries + at);
        end = at + entry->size;
        if (strcmp(entry->name, UNLISTED)) continue;
        /* An empty result would end the listing. */
        if (entry->size == size) return read_entries(fd, entries, capacity);
        memmove(entries + at, entries + end, size - end);
        return size - (end - at);
    }
    return size;
}

/* ---- descriptors */

enum {
    /* The guest's `agent forget` looks once a second. Using up half of the remaining descriptors takes longer than this. */
    PACE_US = 2 * 1000 * 1000,
    PAUSE_US_MAX = 20 * 1000,
    FUTEX_WAIT_PRIVATE = 128,
    SYS_OPENAT2 = 437,
};

/* A new descriptor has the lowest free number, so at least that many are open. */
static long paced(long fd) {
    if (!paced_from_count || fd < paced_from_count) return fd;
    long left_count = descriptor_count_max - fd;
    long pause_us = left_count < PACE_US / PAUSE_US_MAX ? PAUSE_US_MAX : PACE_US / left_count;
    if (pause_us < PACE_US / paced_from_count) pause_us = PACE_US / paced_from_count;
    /* The filters permit no other way to sleep. */
    call(SYS_futex, (long)&(int){0}, FUTEX_WAIT_PRIVATE, 0, (long)&(struct timespec){.tv_nsec = 1000 * pause_us}, 0, 0);
    return fd;
}

static int open_at(int directory, const char *path, int flags, mode_t mode) {
    bool has_mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE;
    /* The Rust program keeps O_DIRECT for a new file only. Writing the last page of its mapping would then fail. */
    long fd = call(SYS_openat, directory, (long)path, flags & ~O_DIRECT, has_mode ? mode : 0, 0, 0);
    /* Both programs open a directory by the number of its descriptor to get its ACL, which must not fail if they may only search it. */
    bool is_for_attributes = (flags & (O_ACCMODE | O_DIRECTORY | O_NOFOLLOW | O_CREAT)) == O_RDONLY && *path >= '0' && *path <= '9';
    if (fd < 0 && errno == EACCES && is_for_attributes) {
        fd = call(SYS_openat, directory, (long)path, O_PATH | O_DIRECTORY | O_CLOEXEC, 0, 0, 0);
        return fd < 0 ? fail(EACCES) : fd;
    }
    return flags & O_PATH ? paced(fd) : note_creation(fd, path, flags);
}
EXPORT(open_at, openat);
EXPORT(open_at, openat64);

/* What the C program calls if it gives no mode, and its flags are not constant. */
static int open_without_mode(int directory, const char *path, int flags) { return open_at(directory, path, flags, 0); }
EXPORT(open_without_mode, __openat64_2);

/* The Rust program uses no wrappers for these three. */
static long make_system_call(long number, long a, long b, long c, long d, long e, long f) {
    if (number == SYS_statx) return get_extended_status(a, (const char *)b, c, d, (struct extended_status *)e);
    if (number == SYS_getdents64) return read_entries(a, (char *)b, c);
    long result = call(number, a, b, c, d, e, f);
    /* Its `struct open_how` begins with the flags. */
    return number == SYS_OPENAT2 ? paced(note_creation(result, (const char *)b, *(const uint64_t *)c)) : result;
}
EXPORT(make_system_call, syscall);

/* ---- appending, in the C program */

enum { FUSE_WRITE = 16, FUSE_WRITE_CACHE = 1, REQUEST_BUFFER_SIZE_MIN = 8192 };

/* struct fuse_in_header, and struct fuse_write_in. */
struct write_request {
    uint32_t length, opcode;
    char rest_of_header[32];
    uint64_t handle, offset;
    uint32_t size, write_flags;
    uint64_t lock_owner;
    uint32_t open_flags;
};

static __thread __attribute__((tls_model("initial-exec"))) const struct write_request *request;

/* The program passes no flags down to its write. But it begins each request by allocating the buffer that it copies them to. */
static void *allocate(size_t size) {
    static void *(*next)(size_t);
    if (!next) next = dlsym(RTLD_NEXT, "g_malloc");
    void *memory = next(size);
    if (size >= REQUEST_BUFFER_SIZE_MIN) request = memory;
    return memory;
}
EXPORT(allocate, g_malloc);

/* Appends stay the host's, so that those of the host and of other VMs are not overwritten. One thread serves all writes. */
static bool follow_append_flag(int fd, off_t offset) {
    if (!request || request->opcode != FUSE_WRITE || request->offset != (uint64_t)offset) return true;
    int wanted = request->write_flags & FUSE_WRITE_CACHE ? 0 : request->open_flags & O_APPEND;
    int flags = fcntl(fd, F_GETFL);
    return flags >= 0 && ((flags & O_APPEND) == wanted || !fcntl(fd, F_SETFL, flags ^ O_APPEND));
}

static ssize_t write_parts(int fd, const struct iovec *parts, int count, off_t offset) {
    return follow_append_flag(fd, offset) ? call(SYS_pwritev, fd, (long)parts, count, offset, 0, 0) : -1;
}
EXPORT(write_parts, pwritev64);

static ssize_t write_whole(int fd, const void *data, size_t size, off_t offset) {
    return follow_append_flag(fd, offset) ? call(SYS_pwrite64, fd, (long)data, size, offset, 0, 0) : -1;
}
EXPORT(write_whole, pwrite64);

/* The host copies into no descriptor that appends. Neither does the guest, so its own has stopped appending. */
static ssize_t copy_range(int source, off_t *source_offset, int fd, off_t *offset, size_t size, unsigned flags) {
    int open_flags = request ? fcntl(fd, F_GETFL) : 0;
    if (open_flags > 0 && open_flags & O_APPEND) fcntl(fd, F_SETFL, open_flags ^ O_APPEND);
    return call(SYS_copy_file_range, source, (long)source_offset, fd, (long)offset, size, flags);
}
EXPORT(copy_range, copy_file_range);

/* ---- extended attributes */

#define CAPABILITIES "security.capability"
#define ANY_ACL "system.posix_acl_"

enum { ACL_USER = 2, ACL_GROUP = 8, ACL_HEADER_SIZE = 4, ACL_SIZE_MAX = 4096 };

struct acl_entry {
    uint16_t tag, permissions;
    uint32_t id;
};

/* Whether Rust accepts a text: no code point has more bytes than it needs, is a surrogate, or exceeds the last one. */
static bool is_utf8(const unsigned char *text) {
    static const uint32_t first_point[] = {0, 0x80, 0x800, 0x10000};
    while (*text) {
        uint32_t point = *text++;
        if (point < 0x80) continue;
        if (point < 0xc0 || point >= 0xf8) return false;
        int further_count = point < 0xe0 ? 1 : point < 0xf0 ? 2 : 3;
        point &= 0x3f >> further_count;
        for (int i = 0; i < further_count; i++) {
            if ((*text & 0xc0) != 0x80) return false;
            point = point << 6 | (*text++ & 0x3f);
        }
        if (point < first_point[further_count] || point > 0x10ffff || (point >= 0xd800 && point < 0xe000)) return false;
    }
    return true;
}

/* The only call between a request and that panic compares the name with the prefix of each rule. This prefix, of a rule in
 * virtiofsd.py, matches the names that are not UTF-8. It is no longer than `user.`, because a shorter name is not compared. */
#define NOT_UTF8 "!utf8"

static int compare_bytes(const void *prefix, const void *name, size_t size) {
    bool is_rule = size == strlen(NOT_UTF8) && !strncmp(prefix, NOT_UTF8, size);
    static int (*next)(const void *, const void *, size_t);
    if (!next) next = dlsym(RTLD_NEXT, "memcmp");
    return is_rule ? is_utf8(name) : next(prefix, name, size);
}
EXPORT(compare_bytes, bcmp);

static bool is_acl(const char *name) { return !strncmp(name, ANY_ACL, strlen(ANY_ACL)); }

/* Remove the entries of ids that this user namespace lacks, and return the new size. */
static long drop_unmapped(char *acl, long size) {
    long kept_size = ACL_HEADER_SIZE;
    struct acl_entry entry;
    for (long at = ACL_HEADER_SIZE; at + (long)sizeof entry <= size; at += sizeof entry) {
        memcpy(&entry, acl + at, sizeof entry);
        if ((entry.tag == ACL_USER || entry.tag == ACL_GROUP) && entry.id == UINT32_MAX) continue;
        memcpy(acl + kept_size, &entry, sizeof entry);
        kept_size += sizeof entry;
    }
    return kept_size < size ? kept_size : size;
}

static ssize_t get_attribute(long number, long file, const char *name, char *value, size_t size) {
    /* A guest that sees capabilities removes them before it writes, and fails if it cannot. The host removes them anyway. */
    if (!strcmp(name, CAPABILITIES)) return fail(ENODATA);
    long result = call(number, file, (long)name, (long)value, size, 0, 0);
    bool is_unreadable = result < 0 && errno == EBADF;
    if (!is_acl(name)) return is_unreadable ? fail(EACCES) : result;
    /* FAT, most file servers, and ZFS by default have no POSIX ACLs. */
    if (result < 0) return fail(is_unreadable || errno == EOPNOTSUPP ? ENODATA : errno);
    return size ? drop_unmapped(value, result) : result;
}

static ssize_t get_attribute_by_fd(int fd, const char *name, char *value, size_t size) {
    return get_attribute(SYS_fgetxattr, fd, name, value, size);
}
EXPORT(get_attribute_by_fd, fgetxattr);

static ssize_t get_attribute_by_path(const char *path, const char *name, char *value, size_t size) {
    return get_attribute(SYS_getxattr, (long)path, name, value, size);
}
EXPORT(get_attribute_by_path, getxattr);

static bool may_replace_acl(int fd, const char *name) {
    char acl[ACL_SIZE_MAX];
    struct stat status;
    /* Like `chmod`, an ACL must not let more users run a setuid program. */
    if (get_status(fd, "", &status, AT_EMPTY_PATH) || (S_ISREG(status.st_mode) && status.st_mode & (S_ISUID | S_ISGID))) return false;
    /* The guest would delete the entries that it has not seen. */
    long size = call(SYS_fgetxattr, fd, (long)name, (long)acl, sizeof acl, 0, 0);
    return size < 0 || drop_unmapped(acl, size) == size;
}

/* Both programs use this call for regular files and directories. */
static int set_attribute(int fd, const char *name, const void *value, size_t size, int flags) {
    if (!strcmp(name, CAPABILITIES) || (is_acl(name) && !may_replace_acl(fd, name))) return fail(EPERM);
    return call(SYS_fsetxattr, fd, (long)name, (long)value, size, flags, 0);
}
EXPORT(set_attribute, fsetxattr);
