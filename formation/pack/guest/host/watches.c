/* Gives inotify in a host folder the events of the host. formation/vmm/devices/folders/events.py is the other side.
 *
 * A seccomp filter on PID 1 passes every `inotify_add_watch` to this process. One in a host folder is made on a stand-in
 * (stand_ins.c) instead, and reported to the host, whose events are then replayed there. They include what the guest itself does.
 * Until the host has confirmed a watch, and while it is away, the guest's own events are replayed. So no event has two sources,
 * and none changes the folder.
 *
 * The host runs `agent watches`, which only hands its input and output to this process.
 *
 * Sources: seccomp_unotify(2), inotify(7). musl has no kernel headers.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/vfs.h>
#include <time.h>
#include <unistd.h>

#include "../agent.h"
#include "../net/bpf/assembler.h"
#include "watches.h"

enum {
    /* As on the host. Further watches see only the guest's own changes. */
    WATCH_COUNT_MAX = 65536,
    /* As in formation/core/share.py. */
    SHARE_COUNT_MAX = 16,
    EVENTS_SIZE = 64 * 1024,
    CHANGES = IN_ALL_EVENTS & ~(IN_ACCESS | IN_OPEN | IN_CLOSE_NOWRITE),
    FUSE_MAGIC = 0x65735546,
    OPEN_PIDFD = 434, OPENAT2 = 437, GET_FD = 438, RESOLVE_IN_ROOT = 0x10,
    SET_FILTER = 1, SPECULATION_ALLOWED = 4, NEW_LISTENER = 8, CONTINUE = 1,
};

struct notification {
    uint64_t id;
    uint32_t thread, flags, call, architecture;
    uint64_t pointer, arguments[6];
};
struct response {
    uint64_t id;
    int64_t value;
    int32_t error;
    uint32_t flags;
};
#define RECEIVE _IOWR('!', 0, struct notification)
#define SEND _IOWR('!', 1, struct response)
#define HOSTS RUNTIME "/formation/watches"

static struct watch *watches;
static int slot_count, requested_count;
static struct { char name[40], path[PATH_MAX]; } *shares;
static int share_count, own = -1, from_host = -1, to_host = -1;
static size_t received_size;

static struct watch *find_watch(int number) {
    struct watch *watch = watches + (unsigned)number % WATCH_COUNT_MAX;
    return number > 0 && watch->number == number ? watch : NULL;
}

static int copy_fd(pid_t pid, int fd) {
    int process = syscall(OPEN_PIDFD, pid, 0), copy = syscall(GET_FD, process, fd, 0);
    close(process);
    return copy;
}

static const char *link_of(int fd) {
    static char link[32];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return link;
}

/* Store `SHARE/PATH` of an open file, and return its length; 0 if it is not in a host folder. */
static int locate(int fd, char *place) {
    char path[PATH_MAX] = "";
    struct statfs system;
    if (readlink(link_of(fd), path, sizeof path - 64) < 0) return 0;
    /* Inner mounts come later. */
    for (int i = share_count; i--;) {
        size_t size = strlen(shares[i].path);
        if (strncmp(path, shares[i].path, size) || (path[size] && path[size] != '/')) continue;
        if (strncmp(shares[i].name, "folder-", 7) || fstatfs(fd, &system) || system.f_type != FUSE_MAGIC) return 0;
        return sprintf(place, "%s%s", shares[i].name, path + size);
    }
    return 0;
}

/* ---- the programs' calls */

/* Open the path of a call as its thread sees it. */
static int open_subject(const struct notification *call) {
    char path[PATH_MAX + 1] = "", start[40];
    uint64_t at = call->arguments[1], first = PATH_MAX - at % PATH_MAX;
    /* The page after the path may be missing. */
    struct iovec there[] = {{(void *)at, first}, {(void *)(at + first), PATH_MAX - first}};
    if (process_vm_readv(call->thread, &(struct iovec){path, PATH_MAX}, 1, there, 2, 0) <= 0) return -1;
    snprintf(start, sizeof start, "/proc/%u/%s", call->thread, *path == '/' ? "root" : "cwd");
    uint32_t mask = call->arguments[2];
    uint64_t flags = O_PATH | O_CLOEXEC | (mask & IN_DONT_FOLLOW ? O_NOFOLLOW : 0) | (mask & IN_ONLYDIR ? O_DIRECTORY : 0);
    int base = open(start, O_PATH | O_CLOEXEC);
    int fd = syscall(OPENAT2, base, path, (uint64_t[]){flags, 0, *path == '/' ? RESOLVE_IN_ROOT : 0}, 3 * sizeof(uint64_t));
    close(base);
    return fd;
}

static pid_t process_of(pid_t thread) {
    char path[32], text[512] = "";
    snprintf(path, sizeof path, "/proc/%d/status", thread);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    const char *field = read(fd, text, sizeof text - 1) > 0 ? strstr(text, "\nTgid:") : NULL;
    close(fd);
    return field ? atoi(field + strlen("\nTgid:")) : thread;
}

/* Return the watch of an open file, which may be new; NULL if the file needs none, or there are too many. */
static struct watch *watch_of(int fd) {
    char place[PATH_MAX];
    struct stat status;
    if (!locate(fd, place) || fstat(fd, &status)) return NULL;
    int number = inotify_add_watch(own, link_of(fd), CHANGES), slot = number % WATCH_COUNT_MAX;
    if (number < 0) return NULL;
    struct watch *watch = watches + slot;
    if (watch->number && watch->number != number) return inotify_rm_watch(own, number), NULL;
    if (!watch->number) {
        *watch = (struct watch){number, dup(fd), S_ISDIR(status.st_mode), .since_s = time(NULL)};
        if (slot >= slot_count) slot_count = slot + 1;
        if (slot < requested_count) requested_count = slot;
    }
    free(watch->name);
    watch->name = strdup(basename(place));
    return watch;
}

static void answer_call(int listener) {
    struct notification call = {0};
    if (ioctl(listener, RECEIVE, &call)) return;
    struct response response = {.id = call.id, .flags = CONTINUE};
    int fd = open_subject(&call);
    struct watch *watch = fd < 0 ? NULL : watch_of(fd);
    int theirs = watch ? copy_fd(process_of(call.thread), call.arguments[0]) : -1;
    if (theirs >= 0) {
        response.value = inotify_add_watch(theirs, stand_in_of(watch), call.arguments[2]);
        response.error = response.value < 0 ? -errno : 0;
        response.flags = 0;
    }
    close(theirs), close(fd);
    ioctl(listener, SEND, &response);
}

/* ---- events */

static void end_watch(struct watch *watch) {
    replay(watch, &(struct inotify_event){.mask = IN_DELETE_SELF});
    inotify_rm_watch(own, watch->number);
    close(watch->fd), free(watch->name);
    *watch = (struct watch){0};
}

/* No kernel reports the end of a file that is still open, as a watched one is. */
static void end_if_deleted(struct watch *watch) {
    enum { FORCE_SYNC = 0x2000, WANTS_LINK_COUNT = 4, LINK_COUNT = 4 };
    uint32_t status[64];
    bool has_failed = syscall(SYS_statx, watch->fd, "", AT_EMPTY_PATH | FORCE_SYNC, WANTS_LINK_COUNT, status);
    if (has_failed ? errno == ENOENT || errno == ESTALE : !status[LINK_COUNT]) end_watch(watch);
}

/* The guest caches a name for a second. A new link looks it up again, and always fails, because it crosses file systems. */
static void refresh(const struct watch *watch, const struct inotify_event *event) {
    if (event->len && watch->is_remote) linkat(AT_FDCWD, AGENT, watch->fd, event->name, 0);
}

static void take_event(struct watch *watch, const struct inotify_event *event) {
    if (!event->len && event->mask & (IN_ATTRIB | IN_MODIFY | IN_CLOSE_WRITE)) end_if_deleted(watch);
    if (!watch->number) return;
    refresh(watch, event);
    if (event->mask & IN_DELETE_SELF) end_watch(watch);
    else replay(watch, event);
    for (int slot = 0; event->mask & IN_DELETE && event->mask & IN_ISDIR && slot < slot_count; slot++)
        if (watches[slot].number && !strcmp(watches[slot].name, event->name)) end_if_deleted(watches + slot);
}

/* The event at `at`, if it is complete. */
static struct inotify_event *event_at(char *at, const char *end) {
    struct inotify_event *event = (struct inotify_event *)at;
    return at + sizeof *event <= end && at + sizeof *event + event->len <= end ? event : NULL;
}

/* Replay the events in a buffer, and return how many bytes they took. */
static size_t take_events(char *data, size_t size, bool is_remote) {
    char *at = data;
    for (struct inotify_event *event; (event = event_at(at, data + size));) {
        at += sizeof *event + event->len;
        struct inotify_event *next = event_at(at, data + size);
        struct watch *watch = find_watch(event->wd), *target = next ? find_watch(next->wd) : NULL;
        if (watch && is_remote && (!event->mask || event->mask & IN_IGNORED)) watch->is_remote = !event->mask;
        if (!watch || watch->is_remote != is_remote || !(event->mask & CHANGES)) continue;
        if (event->mask & IN_MOVED_FROM && target && target->is_remote == is_remote && next->cookie == event->cookie) {
            refresh(watch, event), refresh(target, next);
            replay_move(watch, event, target, next);
            at += sizeof *next + next->len;
        } else {
            take_event(watch, event);
        }
    }
    return at - data;
}

/* ---- the host */

static void drop_host(void) {
    close(from_host), close(to_host);
    from_host = to_host = -1;
    received_size = requested_count = 0;
    for (struct watch *watch = watches; watch < watches + slot_count; watch++) {
        if (watch->is_remote) watch->since_s = time(NULL);
        watch->is_remote = watch->is_requested = false;
    }
}

static void accept_host(int hosts) {
    pid_t pid;
    if (read(hosts, &pid, sizeof pid) != sizeof pid) return;
    drop_host();
    from_host = copy_fd(pid, 0), to_host = copy_fd(pid, 1);
    fcntl(to_host, F_SETFL, O_NONBLOCK);
}

static void read_host(void) {
    static _Alignas(struct inotify_event) char received[EVENTS_SIZE];
    ssize_t size = read(from_host, received + received_size, sizeof received - received_size);
    if (size <= 0) return drop_host();
    size_t taken = take_events(received, received_size += size, true);
    memmove(received, received + taken, received_size -= taken);
}

/* Send the next request. A pipe takes each one whole or not at all. */
static void request_watch(void) {
    struct { int32_t number; uint32_t size; uint64_t inode; int64_t since_s; char place[PATH_MAX]; } request;
    struct stat status;
    for (; requested_count < slot_count; requested_count++) {
        struct watch *watch = watches + requested_count;
        if (!watch->number || watch->is_requested || fstat(watch->fd, &status)) continue;
        request.number = watch->number, request.inode = status.st_ino, request.since_s = watch->since_s;
        request.size = locate(watch->fd, request.place);
        watch->is_requested = write(to_host, &request, offsetof(typeof(request), place) + request.size) > 0;
        return;
    }
}

static void serve(int listener) {
    static _Alignas(struct inotify_event) char events[EVENTS_SIZE];
    int hosts = open(HOSTS, O_RDWR | O_CLOEXEC);
    for (;;) {
        struct pollfd polls[] = {
            {listener, POLLIN}, {own, POLLIN}, {from_host, POLLIN}, {to_host, requested_count < slot_count ? POLLOUT : 0}, {hosts, POLLIN},
        };
        if (poll(polls, sizeof polls / sizeof *polls, -1) < 0) continue;
        if (polls[0].revents) answer_call(listener);
        ssize_t size = polls[1].revents ? read(own, events, sizeof events) : 0;
        if (size > 0) take_events(events, size, false);
        if (polls[2].revents) read_host();
        if (polls[3].revents & POLLERR) drop_host();
        else if (polls[3].revents) request_watch();
        if (polls[4].revents) accept_host(hosts);
    }
}

/* Returns whether one of the shares is a host folder. */
static bool read_shares(void) {
    char path[PATH_MAX];
    bool has_folder = false;
    FILE *list = fopen(in_home("vm/shares"), "re");
    if (!list) return false;
    shares = calloc(SHARE_COUNT_MAX, sizeof *shares);
    while (share_count < SHARE_COUNT_MAX && fscanf(list, "%39s %4095s %*s", shares[share_count].name, path) == 2)
        if (realpath(path, shares[share_count].path)) has_folder |= !strncmp(shares[share_count++].name, "folder-", 7);
    fclose(list);
    return has_folder;
}

/* As in linux/audit.h. */
#if defined __x86_64__
#define AUDIT_ARCHITECTURE 0xC000003E
#elif defined __aarch64__
#define AUDIT_ARCHITECTURE 0xC00000B7
#endif

/* Offsets in `struct seccomp_data`, and the results of a filter. */
enum { DATA_CALL = 0, DATA_ARCHITECTURE = 4, NOTIFY = 0x7FC00000, ALLOW = 0x7FFF0000 };

static int install_filter(void) {
    const struct statement filter[] = {
        CLASSIC_LOAD_32(DATA_ARCHITECTURE),
        CLASSIC_JUMP_IF_UNEQUAL(AUDIT_ARCHITECTURE, "allow"),
        CLASSIC_LOAD_32(DATA_CALL),
        CLASSIC_JUMP_IF_UNEQUAL(SYS_inotify_add_watch, "allow"),
        CLASSIC_RETURN(NOTIFY),
        LABEL("allow"),
        CLASSIC_RETURN(ALLOW),
    };
    struct classic_instruction instructions[sizeof filter / sizeof *filter];
    size_t count = assemble_classic(filter, sizeof filter / sizeof *filter, instructions);
    struct { unsigned short count; struct classic_instruction *instructions; } program = {count, instructions};
    /* Once the call has been received, a signal no longer interrupts it. */
    enum { WAIT_KILLABLE = 32 };
    return syscall(SYS_seccomp, SET_FILTER, SPECULATION_ALLOWED | NEW_LISTENER | WAIT_KILLABLE, &program);
}

void redirect_watches(void) {
    int ready[2], given[2], listener = -1;
    if (!read_shares() || pipe2(ready, O_CLOEXEC) || pipe2(given, O_CLOEXEC)) return;
    mkfifo(HOSTS, 0600);
    /* The filter must not apply to this child. */
    if (!fork()) {
        write_text("/proc/self/oom_score_adj", "-1000");
        signal(SIGPIPE, SIG_IGN);
        setrlimit(RLIMIT_NOFILE, &(struct rlimit){2 * WATCH_COUNT_MAX, 2 * WATCH_COUNT_MAX});
        watches = calloc(WATCH_COUNT_MAX, sizeof *watches);
        bool is_ready = open_stand_ins() && (own = inotify_init1(IN_CLOEXEC)) >= 0;
        write(ready[1], &is_ready, 1);
        if (!is_ready || read(given[0], &listener, sizeof listener) != sizeof listener) _exit(1);
        listener = copy_fd(getppid(), listener);
        write(ready[1], &is_ready, 1);
        if (listener >= 0) serve(listener);
        _exit(1);
    }
    bool is_ready = false;
    close(ready[1]);
    if (read(ready[0], &is_ready, 1) == 1 && is_ready) {
        listener = install_filter();
        write(given[1], &listener, sizeof listener);
        read(ready[0], &is_ready, 1);
    }
    if (listener < 0) dprintf(2, "formation: changes in host folders cause no inotify events\n");
    close(listener), close(ready[0]), close(given[0]), close(given[1]);
}

int connect_watches(void) {
    pid_t pid = getpid();
    int hosts = open(HOSTS, O_WRONLY | O_CLOEXEC);
    if (hosts < 0 || write(hosts, &pid, sizeof pid) != sizeof pid) return 1;
    for (;;) pause();
}
