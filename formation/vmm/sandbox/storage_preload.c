/* Preloaded into qemu-storage-daemon. The library is linked without a C library, and uses that of its program. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>

enum { RETRY_US = 500 * 1000, PATH_SIZE_MAX = 4096 };

/* The declarations in unistd.h differ between C libraries. */
long syscall(long number, ...);
long readlink(const char *path, char *text, size_t size);
int usleep(unsigned duration_us);
/* Only glibc has this. */
__attribute__((weak)) int malloc_trim(size_t kept_size);

/* ---- a write to a disk's file waits while the host's disk is full
 *
 * QEMU pauses a guest then. An export would pass the error on, and the app's file system would lose the data.
 */

/* A capture's scratch file may be what has filled the disk. Its failure only ends that capture. */
static int is_disk(int fd) {
    char link[32], path[PATH_SIZE_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    long size = readlink(link, path, sizeof path);
    return size > 4 && !memcmp(path + size - 4, ".raw", 4);
}

static long with_space(long number, int fd, long first, long second, long third, long flags) {
    for (;;) {
        long result = syscall(number, fd, first, second, third, 0L, flags);
        int error = errno;
        if (result >= 0 || (error != ENOSPC && error != EDQUOT) || !is_disk(fd)) return errno = error, result;
        usleep(RETRY_US);
    }
}

long pwrite64(int fd, const void *data, size_t size, long offset) { return with_space(SYS_pwrite64, fd, (long)data, size, offset, 0); }

long pwritev64(int fd, const void *parts, int count, long offset) { return with_space(SYS_pwritev, fd, (long)parts, count, offset, 0); }

long pwritev64v2(int fd, const void *parts, int count, long offset, int flags) {
    return with_space(SYS_pwritev2, fd, (long)parts, count, offset, flags);
}

int fallocate64(int fd, int mode, long offset, long size) { return with_space(SYS_fallocate, fd, mode, offset, size, 0); }

/* ---- an idle daemon keeps no free memory
 *
 * A capture leaves megabytes of freed buffers in the heap. The daemon closes descriptors rarely, and always at the end of one.
 */

int close(int fd) {
    if (malloc_trim) malloc_trim(0);
    return syscall(SYS_close, fd);
}
