/* What an app VM knows about a container. Its directory is in memory, and has these entries:
 *
 *   lock        see `enum lock`; the kernel releases a lock when its process ends, so none is ever stale
 *   note        the host's note, in hexadecimal
 *   failure     why the last start failed, or nothing
 *   socket      the sub-guest's agent
 *   runtime     the unpacked archive, while the container runs; its link `process` leads to the supervisor
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>

#include "container.h"

const char *state_path(const char *id, const char *name) {
    static char path[PATH_MAX];
    snprintf(path, sizeof path, STATES "/%s/%s", id, name);
    return path;
}

pid_t lock_holder(const char *id, enum lock lock) {
    struct flock range = {.l_type = F_WRLCK, .l_start = lock, .l_len = 1};
    int fd = open(state_path(id, "lock"), O_RDWR | O_CLOEXEC);
    bool is_held = fd >= 0 && !fcntl(fd, F_GETLK, &range) && range.l_type != F_UNLCK;
    shut(&fd);
    return is_held ? range.l_pid : 0;
}

bool take_lock(const char *id, enum lock lock, bool waits) {
    struct flock range = {.l_type = F_WRLCK, .l_start = lock, .l_len = 1};
    int fd = open(state_path(id, "lock"), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    return fd >= 0 && !fcntl(fd, waits ? F_SETLKW : F_SETLK, &range);
}

static int is_visible(const struct dirent *entry) { return *entry->d_name != '.'; }

char **list_ids(const char *directory) {
    struct dirent **entries;
    int count = scandir(directory, &entries, is_visible, alphasort);
    char **ids = calloc(count < 0 ? 1 : count + 1, sizeof *ids);
    for (int i = 0; i < count; i++) ids[i] = entries[i]->d_name;
    return ids;
}

char *read_setting(const char *id, const char *name, size_t *size) {
    return read_file(state_path(id, "runtime/formation/container/"), name, size);
}

bool set_frozen(const char *id, bool is_frozen) {
    return write_text(formatted(CGROUPS "/%s/service/cgroup.freeze", id), is_frozen ? "1" : "0");
}

unsigned long long cgroup_memory_bytes(const char *cgroup) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/memory.current", cgroup);
    unsigned long long all = read_field(path, "", 10);
    snprintf(path, sizeof path, "%s/memory.stat", cgroup);
    unsigned long long inactive = read_field(path, "\ninactive_file ", 10);
    return all > inactive ? all - inactive : all;
}
