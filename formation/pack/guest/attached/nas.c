/* `agent nas …`: the NFS and CIFS volumes of an app VM. They are in EXPORTS, where containers take them like any volume.
 *
 *   mount NAME SUBPATH   mount a volume as standard input says, or check the present mount; print `STEP NUMBER` after a failure
 *   keep NAME...         unmount all others
 *
 * Rules: (1) only a child touches a NAS, because even SIGKILL does not end every wait for one; (2) options are passed one by one,
 * so that a password needs no quoting, and no part of it reaches the kernel's log.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "../container/container.h"
#include "../setup/copied.h"
#include "attached.h"

enum {
    CONNECT_TIMEOUT_S = 5,
    /* The disks of a NAS may have to spin up. formation/vmm/containers/attached/nas.py waits longer. */
    MOUNT_TIMEOUT_MS = 30 * 1000,
    /* This follows the stop timeout of the container. */
    DEAD_AFTER_MS = 15 * 1000,
    ABORT_PAUSE_US = 200 * 1000,
    /* From linux/mount.h, and the same on every architecture. */
    SYS_MOVE_MOUNT = 429, SYS_FSOPEN = 430, SYS_FSCONFIG = 431, SYS_FSMOUNT = 432,
    SET_FLAG = 0, SET_STRING = 1, CREATE = 6, FROM_DESCRIPTOR = 4,
};

/* No local volume has a dot in its name. */
#define PREFIX "nas."
/* A file for each mounted volume, with the hash of its request. */
#define RECORDS RUNTIME "/formation/nas"

struct request {
    const char *type, *address, *port, *overlay;
    char *options, *end;
};

static const char *failed(const char *step) { return formatted("%s %d", step, errno); }

/* Return 0 in a child that holds none of the host's streams. Otherwise return a descriptor with that child's output. */
static int fork_worker(void) {
    int ends[2];
    pid_t pid = pipe(ends) ? -1 : fork();
    if (pid < 0) exit(1);
    if (pid) return close(ends[1]), ends[0];
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    for (int fd = 0; fd < 3; fd++) dup2(ends[1], fd);
    close_from(3);
    return 0;
}

static bool has_finished(int worker, int timeout_ms) { return poll(&(struct pollfd){worker, POLLIN, 0}, 1, timeout_ms) > 0; }

/* The kernel's clients would retry for minutes. */
static bool accepts_connections(const struct request *request) {
    struct sockaddr_in server = {.sin_family = AF_INET, .sin_port = htons(atoi(request->port))};
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    inet_pton(AF_INET, request->address, &server.sin_addr);
    setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &(struct timeval){.tv_sec = CONNECT_TIMEOUT_S}, sizeof(struct timeval));
    return !connect(fd, (struct sockaddr *)&server, sizeof server) && !close(fd);
}

/* For signed or encrypted SMB. The kernel has generic ciphers, and so never requests these. A CPU or an image may lack any. */
static void load_fast_ciphers(void) {
    for (const char *const *name = (const char *[]){"aesni_intel", "aes_ce_blk", "aes_ce_ccm", "ghash_ce", NULL}; *name; name++)
        load_modules(*name);
}

static const char *mount_export(const struct request *request, const char *path) {
    int system = syscall(SYS_FSOPEN, request->type, 0), flags = MS_NODEV, index = 0;
    if (system < 0) return failed("kernel");
    if (strncmp(request->type, "nfs", strlen("nfs"))) load_fast_ciphers();
    /* A server tells clients apart by this and their hostname, which the apps of two accounts may have in common. */
    write_text("/sys/module/nfs/parameters/nfs4_unique_id", read_file(home, "/vm/id", &(size_t){0}));
    for (char *list = request->options; list < request->end; index++) {
        char *value = next_string(&list), *name = strsep(&value, "=");
        if (!strcmp(name, "nosuid")) flags |= MS_NOSUID;
        else if (!strcmp(name, "noexec")) flags |= MS_NOEXEC;
        else if (syscall(SYS_FSCONFIG, system, value ? SET_STRING : SET_FLAG, name, value, 0)) return formatted("option %d", index);
    }
    if (syscall(SYS_FSCONFIG, system, CREATE, NULL, NULL, 0)) return failed("mount");
    mkdir(path, 0755);
    int tree = syscall(SYS_FSMOUNT, system, 0, flags);
    return tree < 0 || syscall(SYS_MOVE_MOUNT, tree, "", AT_FDCWD, path, FROM_DESCRIPTOR) ? failed("attach") : NULL;
}

static const char *mount_below_overlay(const struct request *request, const char *name, const char *path) {
    const char *lower = formatted(RECORDS "-%s", name), *failure = mount_export(request, lower);
    mkdir(path, 0755);
    if (!failure && !mount_scratch_overlay(name, lower, path, MS_NODEV)) failure = failed("attach");
    umount2(lower, MNT_DETACH);
    return failure;
}

/* Running containers keep the mount that this replaces. */
static const char *ensure_mounted(const char *name, char *text, size_t size) {
    uint64_t wanted = hash_bytes(1, text, size), present = 0;
    struct request request = {.options = text, .end = text + size};
    request.type = next_string(&request.options);
    request.address = next_string(&request.options);
    request.port = next_string(&request.options);
    request.overlay = next_string(&request.options);
    if (!accepts_connections(&request)) return failed("connect");

    const char *path = formatted(EXPORTS "/%s", name);
    mkdir(RECORDS, 0700);
    int record = open(formatted(RECORDS "/%s", name), O_RDWR | O_CREAT, 0600);
    if (record < 0 || lockf(record, F_LOCK, 0)) return failed("attach");
    if (pread(record, &present, sizeof present, 0) > 0 && present == wanted && !statfs(path, &(struct statfs){0})) return NULL;
    if (ftruncate(record, 0)) return failed("attach");
    umount2(path, MNT_DETACH);
    const char *failure = *request.overlay ? mount_below_overlay(&request, name, path) : mount_export(&request, path);
    return failure || write(record, &wanted, sizeof wanted) > 0 ? failure : failed("attach");
}

static int mount_volume(const char *name, const char *subpath) {
    static char text[16 * 1024];
    char result[32] = "";
    size_t size = fread(text, 1, sizeof text - 1, stdin);
    int worker = fork_worker();
    if (!worker) {
        const char *failure = ensure_mounted(name, text, size);
        if (!failure && *subpath && access(formatted(EXPORTS "/%s/%s", name, subpath), F_OK)) failure = failed("subpath");
        dprintf(1, "%s", failure ? failure : "done");
        _exit(0);
    }
    if (!has_finished(worker, MOUNT_TIMEOUT_MS) || read(worker, result, sizeof result - 1) <= 0) sprintf(result, "mount %d", ETIMEDOUT);
    puts(result);
    return strcmp(result, "done") != 0;
}

static int keep_only(char **names) {
    for (char **name = list_ids(RECORDS); *name; name++) {
        char **kept = names;
        while (*kept && strcmp(*kept, *name)) kept++;
        if (*kept) continue;
        unlink(formatted(RECORDS "/%s", *name));
        int worker = fork_worker();
        if (!worker) _exit(umount2(formatted(EXPORTS "/%s", *name), MNT_DETACH));
        has_finished(worker, CONNECT_TIMEOUT_S * 1000);
    }
    return 0;
}

int manage_nas(int count, char **arguments) {
    if (count == 3 && !strcmp(arguments[0], "mount")) return mount_volume(arguments[1], arguments[2]);
    return count && !strcmp(arguments[0], "keep") ? keep_only(arguments + 1) : 2;
}

/* A move ends the connections silently. CIFS fails the call that finds that out, which should not be a service's. */
void probe_nas(void) {
    if (access(RECORDS, F_OK) || fork()) return;
    close_from(0);
    for (char **name = list_ids(RECORDS); *name; name++) {
        if (fork()) continue;
        alarm(CONNECT_TIMEOUT_S);
        _exit(statfs(formatted(EXPORTS "/%s", *name), &(struct statfs){0}));
    }
    _exit(0);
}

/* A killed process still waits for its writes. A forced unmount fails them, and the open descriptor makes it do nothing else. */
static void fail_requests_if_dead(const char *path) {
    int probe = fork_worker();
    if (!probe) {
        while (statfs(path, &(struct statfs){0})) usleep(ABORT_PAUSE_US);
        _exit(0);
    }
    if (open(path, O_PATH) < 0) return;
    for (int wait_ms = DEAD_AFTER_MS; !has_finished(probe, wait_ms); wait_ms = ABORT_PAUSE_US / 1000) umount2(path, MNT_FORCE);
}

void abandon_dead_nas(const char *id) {
    size_t size = 0;
    for (char *list = read_setting(id, "sources", &size), *end = list + size; list < end;) {
        const char *path = next_string(&list);
        if (!strstr(path, EXPORTS "/" PREFIX) || fork_worker()) continue;
        fail_requests_if_dead(path);
        _exit(0);
    }
}
