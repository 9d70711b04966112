/* Uses more of each resource than a small kernel's defaults allow, and prints the name of each one that ran out. */
#define _GNU_SOURCE
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <sys/inotify.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { PAGE_SIZE_BYTES = 4096, QUIC_BUFFER_BYTES = 7 << 20 };

static bool map_heap(int index) { return mmap(NULL, 8L << 30, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) != MAP_FAILED; }

/* Neighbours with the same protection would be merged. */
static bool map_page(int index) { return mmap(NULL, PAGE_SIZE_BYTES, index % 2 * PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) != MAP_FAILED; }

static bool open_inotify(int index) { return inotify_init() >= 0; }

static bool watch_directory(int index) {
    static int watches;
    char path[32];
    if (!watches) watches = inotify_init();
    snprintf(path, sizeof path, "/dev/shm/%d", index);
    return !mkdir(path, 0700) && inotify_add_watch(watches, path, IN_CREATE) >= 0;
}

static bool create_timer(int index) { return !timer_create(CLOCK_MONOTONIC, &(struct sigevent){.sigev_notify = SIGEV_NONE}, &(timer_t){0}); }

static bool set_up_aio(int index) { return !syscall(SYS_io_setup, 50000, &(unsigned long){0}); }

static bool enlarge_buffer(int index) {
    int fd = socket(AF_INET, SOCK_DGRAM, 0), option = index ? SO_SNDBUF : SO_RCVBUF, size = QUIC_BUFFER_BYTES;
    setsockopt(fd, SOL_SOCKET, option, &size, sizeof size);
    return !getsockopt(fd, SOL_SOCKET, option, &size, &(socklen_t){sizeof size}) && size >= QUIC_BUFFER_BYTES;
}

static void use(const char *name, int count, bool (*take)(int index)) {
    int index = 0;
    while (index < count && take(index)) index++;
    if (index < count) printf("%s ", name);
}

int main(void) {
    use("heap", 1, map_heap);
    use("watches", 10000, watch_directory);
    use("instances", 200, open_inotify);
    use("timers", 5000, create_timer);
    use("aio", 2, set_up_aio);
    use("buffers", 2, enlarge_buffer);
    use("mappings", 70000, map_page);
    puts("done");
    return 0;
}
