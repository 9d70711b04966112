/* Stand-ins for the watched files and directories of host folders, on which events can be replayed.
 *
 * Only the kernel can write to an inotify descriptor, and only for an operation on the watched inode. The stand-ins are in a FUSE
 * file system that stores nothing and lets every operation succeed, so an event costs no memory and changes no file. Its root
 * has an entry for each watch's number. Below those, only the name that is being replayed exists.
 *
 * Sources: fuse(4); Linux, include/uapi/linux/fuse.h. musl has no kernel headers.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

#include "../agent.h"
#include "watches.h"

enum { LOOKUP = 1, FORGET, GETATTR, SETATTR, MKNOD = 8, MKDIR, UNLINK, RMDIR, RENAME, INIT = 26, INTERRUPT = 36, BATCH_FORGET = 42 };
enum { ROOT = 1, BUFFER_SIZE = 8192 };

/* A node's id has these bits, above the watch's number or a counter. */
#define IS_DIRECTORY (1ULL << 62)
#define IS_WATCH (1ULL << 61)
/* Unwatched: the other side of a move into or out of a watched directory. */
#define ELSEWHERE "d0"
#define PLACE RUNTIME "/formation/stand-ins"

struct request {
    uint32_t size, opcode;
    uint64_t unique, node;
    uint32_t uid, gid, pid, padding;
    char data[BUFFER_SIZE];
};

struct attributes {
    uint64_t inode, size, blocks, times[3];
    uint32_t nanoseconds[3], mode, link_count, uid, gid, device, block_size, flags;
};

/* Shared with the server: the one entry that exists. */
static struct {
    uint64_t parent, node;
    char name[NAME_MAX + 1];
} *present;
static int root = -1;

static struct attributes attributes_of(uint64_t node) {
    return (struct attributes){.inode = node, .mode = (node == ROOT || node & IS_DIRECTORY ? S_IFDIR : S_IFREG) | 0700, .link_count = 1};
}

static uint64_t watch_node(const char *name) { return IS_WATCH | (*name == 'd' ? IS_DIRECTORY : 0) | atoi(name + 1); }

static uint64_t find_node(const struct request *request) {
    if (request->opcode != LOOKUP) return present->node;
    if (request->node == ROOT) return *request->data == 'x' ? 0 : watch_node(request->data);
    return request->node == present->parent && !strcmp(request->data, present->name) ? present->node : 0;
}

static void respond(int device, const struct request *request) {
    union {
        struct { uint64_t node, generation, valid_s[2]; uint32_t valid_ns[2]; struct attributes attributes; } entry;
        struct { uint64_t valid_s; uint32_t valid_ns, padding; struct attributes attributes; } status;
        uint32_t version[16];
    } body;
    struct { uint32_t size; int32_t error; uint64_t unique; } head = {.unique = request->unique};
    size_t size = 0;
    memset(&body, 0, sizeof body);
    switch (request->opcode) {
    case FORGET: case BATCH_FORGET: case INTERRUPT: return;
    case UNLINK: case RMDIR: case RENAME: break;
    case INIT: body.version[0] = 7, body.version[1] = 31, size = sizeof body.version; break;
    case GETATTR: case SETATTR: body.status.attributes = attributes_of(request->node), size = sizeof body.status; break;
    case LOOKUP: case MKNOD: case MKDIR:
        body.entry.node = find_node(request);
        body.entry.valid_s[0] = request->node == ROOT ? INT_MAX : 0;
        body.entry.attributes = attributes_of(body.entry.node);
        if (body.entry.node) size = sizeof body.entry;
        else head.error = -ENOENT;
        break;
    /* For open and flush, the kernel takes this as success. */
    default: head.error = -ENOSYS;
    }
    head.size = sizeof head + size;
    writev(device, (struct iovec[]){{&head, sizeof head}, {&body, size}}, 2);
}

bool open_stand_ins(void) {
    static struct request request;
    char options[64];
    int device = open("/dev/fuse", O_RDWR | O_CLOEXEC);
    present = mmap(NULL, sizeof *present, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    snprintf(options, sizeof options, "fd=%d,rootmode=40000,user_id=0,group_id=0", device);
    mkdir(PLACE, 0700);
    if (present == MAP_FAILED || mount("stand-ins", PLACE, "fuse", 0, options)) return false;
    if (!fork()) {
        for (;;)
            if (read(device, &request, sizeof request) > 0) respond(device, &request);
            else if (errno != EINTR && errno != ENOENT) _exit(0);
    }
    close(device);
    root = open(PLACE, O_PATH | O_CLOEXEC);
    umount2(PLACE, MNT_DETACH);
    return root >= 0 && !fchdir(root);
}

const char *stand_in_of(const struct watch *watch) {
    static char name[16];
    snprintf(name, sizeof name, "%c%d", watch->is_directory ? 'd' : 'f', watch->number);
    return name;
}

static void path_of(char *path, const struct watch *watch, const struct inotify_event *event) {
    snprintf(path, PATH_MAX, "%s%s%s", watch ? stand_in_of(watch) : ELSEWHERE, event->len ? "/" : "", event->len ? event->name : "");
}

/* Make the event's subject exist, or with `exists` false, be the next entry that is created. */
static void prepare(const struct watch *watch, const struct inotify_event *event, bool exists) {
    static uint64_t count = ROOT;
    present->parent = exists ? watch_node(watch ? stand_in_of(watch) : ELSEWHERE) : 0;
    present->node = ++count | (event->mask & IN_ISDIR ? IS_DIRECTORY : 0);
    snprintf(present->name, sizeof present->name, "%s", event->len ? event->name : "");
}

void replay_move(const struct watch *from, const struct inotify_event *old, const struct watch *to, const struct inotify_event *new) {
    char old_path[PATH_MAX], new_path[PATH_MAX];
    path_of(old_path, from, old), path_of(new_path, to, new);
    prepare(from, old, true);
    rename(old_path, new_path);
}

void replay(const struct watch *watch, const struct inotify_event *event) {
    char path[PATH_MAX];
    uint32_t mask = event->mask;
    path_of(path, watch, event);
    prepare(watch, event, !(mask & IN_CREATE));
    if (mask & IN_CREATE) mask & IN_ISDIR ? mkdir(path, 0700) : mknod(path, S_IFREG | 0600, 0);
    if (mask & IN_MODIFY) utimensat(AT_FDCWD, path, (struct timespec[]){{.tv_nsec = UTIME_OMIT}, {0}}, 0);
    if (mask & IN_ATTRIB) chmod(path, 0700);
    if (mask & IN_CLOSE_WRITE) close(open(path, O_WRONLY | O_CLOEXEC));
    if (mask & IN_DELETE) unlinkat(AT_FDCWD, path, mask & IN_ISDIR ? AT_REMOVEDIR : 0);
    if (mask & IN_DELETE_SELF) unlinkat(AT_FDCWD, path, watch->is_directory ? AT_REMOVEDIR : 0);
    if (mask & IN_MOVE_SELF) rename(path, "x");
    if (mask & IN_MOVED_FROM) replay_move(watch, event, NULL, event);
    if (mask & IN_MOVED_TO) replay_move(NULL, event, watch, event);
}
