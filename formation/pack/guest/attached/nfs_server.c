/* `agent export`: the service of an app's file server. It exports each directory in EXPORTS with the kernel's NFS 4.2 server.
 *
 * The kernel serves the files, and asks this process what rpc.mountd would answer: who a client is, which directory a file
 * handle names, and how that is exported. Every client is admitted, because only the app's sharing services are in the server's
 * network. A file handle has a hash of the volume's name and an inode number, so it stays valid on any node and after any boot.
 *
 * Source: nfsd(7), and Documentation/filesystems/nfs/rpc-cache.rst of Linux.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/signalfd.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../agent.h"
#include "nfs.h"

/* A client renews its lease every few seconds. After a restart, the clients have the grace period to reclaim their locks, and
 * nobody can open a file. */
#define LEASE_S "10\n"
#define GRACE_S "15\n"
#define THREAD_COUNT "8\n"
/* The default depends on the memory, but a client keeps the size that it was told when it mounted. */
#define BLOCK_SIZE_BYTES "262144\n"
#define CONTROL "/proc/fs/nfsd/"
/* On the root disk but outside the root, so that it outlasts an update. */
#define STATE RUNTIME "/disk/nfs"
#define CLIENTS STATE "/clients"
#define DOMAIN "app"
#define FOREVER "2147483647"

enum {
    /* NFSEXP_* of linux/nfsd/export.h. Without NFSEXP_ASYNC, a write is acknowledged only once it is on the disk. */
    READ_ONLY = 0x1,
    NO_SUBTREE_CHECK = 0x400,
    HAS_FSID = 0x2000,
    /* The type of a file handle whose file system is named by the export's number. */
    FSID_NUMBER = 1,
    LINE_SIZE_MAX = 8192,
    CHANNEL_COUNT = 3,
};

/* FNV-1a. Zero is the number of EXPORTS itself. */
static uint32_t fsid_of(const char *name) {
    uint32_t hash = 2166136261u;
    for (; *name; name++) hash = (hash ^ (uint8_t)*name) * 16777619u;
    return hash >> 1 | 1;
}

/* Each function gets the words of a request, and writes what follows them in the answer. No text means "there is none". */
static void answer_client(char **words, char *answer) {
    (void)words;
    strcpy(answer, DOMAIN);
}

static void answer_handle(char **words, char *answer) {
    if (atoi(words[1]) != FSID_NUMBER || strlen(words[2]) != strlen("\\x00000000")) return;
    uint32_t fsid = __builtin_bswap32(strtoul(words[2] + 2, NULL, 16));
    if (!fsid) strcpy(answer, EXPORTS);
    DIR *exports = opendir(EXPORTS);
    for (struct dirent *entry; exports && (entry = readdir(exports));)
        if (fsid_of(entry->d_name) == fsid) sprintf(answer, EXPORTS "/%s", entry->d_name);
    if (exports) closedir(exports);
}

static void answer_export(char **words, char *answer) {
    const char *path = words[1], *name = strrchr(path, '/');
    if (!strcmp(path, EXPORTS)) sprintf(answer, "%d 65534 65534 0", READ_ONLY | NO_SUBTREE_CHECK | HAS_FSID);
    else if (!strncmp(path, EXPORTS "/", sizeof EXPORTS) && name == path + strlen(EXPORTS))
        sprintf(answer, "%d 65534 65534 %u", NO_SUBTREE_CHECK | HAS_FSID, fsid_of(name + 1));
}

static const struct channel {
    const char *path;
    void (*answer)(char **words, char *answer);
} CHANNELS[CHANNEL_COUNT] = {
    {"/proc/net/rpc/auth.unix.ip/channel", answer_client},
    {"/proc/net/rpc/nfsd.fh/channel", answer_handle},
    {"/proc/net/rpc/nfsd.export/channel", answer_export},
};

static void answer_request(const struct channel *channel, int fd) {
    char request[LINE_SIZE_MAX], line[2 * LINE_SIZE_MAX], answer[PATH_MAX] = "", *words[3], *rest = line;
    ssize_t size = read(fd, request, sizeof request - 1);
    if (size <= 0) return;
    request[size - 1] = 0;
    strcpy(line, request);
    for (int i = 0; i < 3; i++) words[i] = rest ? strsep(&rest, " ") : "";
    channel->answer(words, answer);
    size = snprintf(line, sizeof line, "%s " FOREVER " %s\n", request, answer);
    if (write(fd, line, size) < 0) printf("cannot answer the kernel's request %.200s: %s\n", request, strerror(errno));
}

static void require(bool is_done, const char *what) {
    if (is_done) return;
    printf("cannot start the file server: %s: %s\n", what, strerror(errno));
    exit(1);
}

static void set(const char *path, const char *value) { require(write_text(path, value), path); }

static void prepare_kernel(void) {
    require(load_nfs_modules(true), "its kernel modules");
    require(!access(CONTROL "threads", F_OK) || !mount("nfsd", CONTROL, "nfsd", 0, NULL), CONTROL);
    /* The threads outlive a process that was killed. */
    set(CONTROL "threads", "0\n");
    make_directories(CLIENTS);
    make_directories(STATE "/locks");
    if (!mkdir(EXPORTS "/" LOCKS, 0700)) require(!mount(STATE "/locks", EXPORTS "/" LOCKS, NULL, MS_BIND, NULL), LOCKS);
    /* No delegations: one that a stopped guest holds would delay the other services. */
    set("/proc/sys/fs/leases-enable", "0");
    set(CONTROL "nfsv4recoverydir", CLIENTS "\n");
    set(CONTROL "nfsv4leasetime", LEASE_S);
    set(CONTROL "nfsv4gracetime", GRACE_S);
    set(CONTROL "max_block_size", BLOCK_SIZE_BYTES);
    set(CONTROL "versions", "-3 +4 -4.0 -4.1 +4.2\n");
}

static void start_threads(void) {
    /* Only an empty directory can be removed. */
    bool has_clients = rmdir(CLIENTS);
    make_directories(CLIENTS);
    /* Copied files and these directories must be on the disk before a client relies on them. */
    sync();
    set(CONTROL "portlist", "tcp 2049\n");
    set(CONTROL "threads", THREAD_COUNT);
    if (!has_clients) set(CONTROL "v4_end_grace", "Y\n");
}

int serve_exports(void) {
    struct pollfd polls[CHANNEL_COUNT + 1];
    sigset_t stop;
    setvbuf(stdout, NULL, _IOLBF, 0);
    sigemptyset(&stop);
    sigaddset(&stop, SIGTERM);
    sigprocmask(SIG_BLOCK, &stop, NULL);
    polls[CHANNEL_COUNT] = (struct pollfd){signalfd(-1, &stop, SFD_CLOEXEC), POLLIN, 0};
    prepare_kernel();
    for (int i = 0; i < CHANNEL_COUNT; i++) {
        polls[i] = (struct pollfd){open(CHANNELS[i].path, O_RDWR | O_CLOEXEC), POLLIN, 0};
        require(polls[i].fd >= 0, CHANNELS[i].path);
    }
    start_threads();
    puts("serving the shared volumes");
    while (!polls[CHANNEL_COUNT].revents) {
        if (poll(polls, CHANNEL_COUNT + 1, -1) < 0) continue;
        for (int i = 0; i < CHANNEL_COUNT; i++)
            if (polls[i].revents) answer_request(CHANNELS + i, polls[i].fd);
    }
    /* Clients must find no server, and wait, before the volumes become read-only. */
    return !write_text(CONTROL "threads", "0\n");
}
