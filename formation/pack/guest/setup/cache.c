/* `agent cache HOME`: keeps the page cache of a guest that reserves less than it sees from growing to that size.
 *
 * A kernel keeps its cache until it runs out of memory, and the host cannot tell that cache from memory in use. So this process
 * gives back a part of it now and then, which the balloon reports to the host. If the guest then reads the same pages again,
 * they were its working set, and are left alone for a while. A line in the pipe `reclaim` says that the host is short of memory.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../agent.h"

enum {
    PAGES_PER_MIB = 256,
    /* An eighth in each step halves an unused cache in 26 s. */
    STEP_MS = 5000,
    STEP_DIVISOR = 8,
    STEP_PAGES_MIN = 4 * PAGES_PER_MIB,
    /* While the cache grows quickly, or is being cut back. */
    BUSY_MS = 250,
    GROWTH_PAGES_MIN = 8 * PAGES_PER_MIB,
    /* Kept besides the mapped files, so that an idle service need not read everything again for its next request. */
    KEPT_PAGES = 8 * PAGES_PER_MIB,
    /* The most that is kept, as a part of the guest's memory, and while the host is short. */
    SHARE_DIVISOR = 4,
    PRESSED_PAGES = 32 * PAGES_PER_MIB,
    /* While the host is short, mapped files beyond this count as cache too. The rest is left for the programs' code. */
    PRESSED_MAPPED_PAGES = 128 * PAGES_PER_MIB,
    /* The kernel's caches of names and inodes count beyond this. */
    KEPT_SLAB_PAGES = 32 * PAGES_PER_MIB,
    PRESSED_MS = 60 * 1000,
    /* Rereading this much within a step pauses the steps. The pause doubles while that recurs. */
    REFAULT_PAGES_MAX = PAGES_PER_MIB,
    PAUSE_MS_MIN = 60 * 1000,
    PAUSE_MS_MAX = 16 * PAUSE_MS_MIN,
    /* The balloon reports only whole free blocks of 2 MiB, so memory is compacted once the cache has shrunk by this much. */
    COMPACT_PAGES_MIN = 48 * PAGES_PER_MIB,
};

/* Dirty pages cannot be given back, and by default they may take a fifth of the memory. */
#define DIRTY_BYTES_MAX "134217728"
#define DIRTY_BACKGROUND_BYTES "33554432"

struct sample {
    long spare_pages; /* cache that no process has mapped, beyond KEPT_PAGES */
    long mapped_pages;
    long refault_count;
};

static long field(const char *text, const char *name) {
    const char *found = strstr(text, name);
    return found ? atol(found + strlen(name)) : 0;
}

static struct sample take_sample(void) {
    char *text = read_file("/proc/vmstat", "", &(size_t){0});
    if (!text) return (struct sample){0};
    long cached = field(text, "\nnr_active_file ") + field(text, "\nnr_inactive_file ");
    /* Mapped shared memory counts as mapped, but not as cache. */
    long mapped = MAX(0, field(text, "\nnr_mapped ") - field(text, "\nnr_shmem "));
    long slab = MAX(0, field(text, "\nnr_slab_reclaimable ") - KEPT_SLAB_PAGES);
    struct sample sample = {cached + slab - mapped - KEPT_PAGES, mapped, field(text, "\nworkingset_refault_file ")};
    free(text);
    return sample;
}

static void reclaim(long pages) {
    char text[32];
    snprintf(text, sizeof text, "%ldK", pages * 1024 / PAGES_PER_MIB);
    write_text(in_home("cgroup/memory.reclaim"), text);
}

int trim_cache(void) {
    mount_cgroups();
    if (access(in_home("cgroup/memory.reclaim"), F_OK) || mkfifo(in_home("reclaim"), 0600)) return 1;
    struct pollfd requests = {open(in_home("reclaim"), O_RDWR | O_NONBLOCK | O_CLOEXEC), POLLIN, 0};
    write_text("/proc/self/oom_score_adj", "-1000");
    long share_pages = sysconf(_SC_PHYS_PAGES) / SHARE_DIVISOR;
    int64_t step_at_ms = now_ms() + PAUSE_MS_MIN / 2, pressed_until_ms = 0, pause_ms = PAUSE_MS_MIN;
    struct sample last = take_sample();
    long refault_count = last.refault_count, peak_pages = 0;
    write_text("/proc/sys/vm/dirty_bytes", DIRTY_BYTES_MAX);
    write_text("/proc/sys/vm/dirty_background_bytes", DIRTY_BACKGROUND_BYTES);
    for (bool is_busy = false;;) {
        char line[64];
        if (poll(&requests, 1, is_busy ? BUSY_MS : STEP_MS) > 0 && read(requests.fd, line, sizeof line) > 0)
            pressed_until_ms = now_ms() + PRESSED_MS;
        struct sample now = take_sample();
        long surplus = now.spare_pages - share_pages;
        if (now_ms() < pressed_until_ms) surplus = now.spare_pages + MAX(0, now.mapped_pages - PRESSED_MAPPED_PAGES) - PRESSED_PAGES;
        is_busy = now.spare_pages - last.spare_pages >= GROWTH_PAGES_MIN || (surplus > 0 && now.spare_pages != last.spare_pages);
        peak_pages = MAX(peak_pages, now.spare_pages);
        bool is_settled = !is_busy && last.spare_pages - now.spare_pages < STEP_PAGES_MIN / 2;
        if (is_settled && peak_pages - now.spare_pages >= COMPACT_PAGES_MIN) {
            write_text("/proc/sys/vm/compact_memory", "1");
            peak_pages = 0;
        }
        last = now;
        if (surplus > 0) reclaim(surplus);
        if (surplus > 0 || now_ms() < step_at_ms) {
            refault_count = now.refault_count;
        } else if (now.refault_count - refault_count > REFAULT_PAGES_MAX) {
            step_at_ms = now_ms() + pause_ms;
            pause_ms = MIN(2 * pause_ms, PAUSE_MS_MAX);
        } else if (!is_busy) {
            refault_count = now.refault_count;
            if (now.spare_pages >= STEP_PAGES_MIN) reclaim(MAX(STEP_PAGES_MIN, now.spare_pages / STEP_DIVISOR));
            else pause_ms = PAUSE_MS_MIN;
        }
    }
}
