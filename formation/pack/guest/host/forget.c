/* `agent forget HOME`: keeps the guest from remembering more files of its shares than the host can hold open.
 *
 * A share's server has a descriptor for each inode in the guest's cache, and the kernel shrinks that cache only when memory is
 * short. So this process drops the unused names and inodes whenever there are `vm/cached_files` more. That costs little, because
 * a name in a share is valid for only a second. The server slows down if this process is late; see virtiofsd_preload.c.
 *
 * A descriptor also keeps the space of a file that the host or another VM has deleted. So this process drops them once a minute too.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/param.h>
#include <unistd.h>

#include "../agent.h"

enum {
    CACHED_COUNT_DEFAULT = 4096,
    IDLE_US = 1000 * 1000,
    /* While the count grows. */
    BUSY_US = 100 * 1000,
    /* The kernel frees an inode after an RCU grace period. */
    FREED_US = 30 * 1000,
    /* The kernel's count is too coarse to show a single unused file. */
    REMEMBERED_MS_MAX = 60 * 1000,
};

/* The values of vm.drop_caches: stop logging each drop; drop names and inodes. */
#define QUIET "4"
#define NAMES "2"

static long count_inodes(int objects) {
    char text[32] = "";
    return pread(objects, text, sizeof text - 1, 0) > 0 ? atol(text) : 0;
}

int forget_files(void) {
    int objects = open("/sys/kernel/slab/fuse_inode/objects", O_RDONLY | O_CLOEXEC);
    int caches = open("/proc/sys/vm/drop_caches", O_WRONLY | O_CLOEXEC);
    if (objects < 0 || caches < 0) return 1;
    const char *given = read_file(home, "/vm/cached_files", &(size_t){0});
    long cached_count_max = given ? atol(given) : CACHED_COUNT_DEFAULT;
    write_text("/proc/self/oom_score_adj", "-1000");
    nice(-20);
    pwrite(caches, QUIET, 1, 0);
    int64_t dropped_ms = now_ms();
    /* Open and watched files cannot be dropped, and do not count. */
    for (long used_count = 0, last_count = 0;;) {
        long count = count_inodes(objects);
        bool is_growing = count > last_count;
        used_count = MIN(used_count, count);
        if (count - used_count >= cached_count_max || now_ms() - dropped_ms >= REMEMBERED_MS_MAX) {
            pwrite(caches, NAMES, 1, 0);
            dropped_ms = now_ms();
            usleep(FREED_US);
            used_count = count = count_inodes(objects);
        }
        last_count = count;
        usleep(is_growing ? BUSY_US : IDLE_US);
    }
}
