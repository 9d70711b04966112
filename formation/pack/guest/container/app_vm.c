/* The boot and the shutdown of an app VM. */
#define _GNU_SOURCE
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "container.h"

enum {
    /* Beyond its stop timeout, a sub-guest needs time for its hooks, its disks and its log. */
    STOP_MARGIN_S = 10,
    POLL_US = 20 * 1000,
};

struct container {
    const char *id;
    char *names, *dependencies;
    size_t names_size, dependencies_size;
    pid_t keeper; /* 0: it has ended */
    int64_t kill_at_ms; /* 0: it has not been asked to stop */
};

void prepare_app_vm(void) {
    mkdir(STATES, 0700);
    reserve_room();
    /* A sub-guest lets go of all volumes and shares by unmounting these two. */
    for (const char *const *path = (const char *[]){EXPORTS, SHARES, NULL}; *path; path++) {
        mkdir(*path, 0755);
        mount("tmpfs", *path, "tmpfs", 0, "mode=755,size=4k");
    }

    /* Otherwise each heap and thread stack can take 2 MiB, which more than doubles the memory of small services. */
    write_text("/sys/kernel/mm/transparent_hugepage/enabled", "madvise");

    /* Without this option, each health check would wait for an RCU grace period to enter its cgroup. */
    mkdir(in_home("cgroup"), 0700);
    mount("cgroup2", in_home("cgroup"), "cgroup2", MS_NOSUID | MS_NODEV | MS_NOEXEC, "favordynmods");
    mount(in_home("cgroup"), "/sys/fs/cgroup", NULL, MS_BIND, NULL);
    write_text("/sys/fs/cgroup/cgroup.subtree_control", "+cpu +memory +pids");
    mkdir(CGROUPS, 0755);
    write_text(CGROUPS "/cgroup.subtree_control", "+cpu +memory +pids");

    mkdir(TOOLS, 0755);
    mkdir(TOOLS "/base", 0755);
    mkdir(TOOLS "/ssh", 0755);
    link(AGENT, TOOLS "/init");
    /* crun copies and executes itself again unless it is on a read-only mount. */
    bind_read_only(CRUN, CRUN);
    bind_read_only(RUNTIME "/base", TOOLS "/base");
    bind_read_only(RUNTIME "/ssh", TOOLS "/ssh");
}

/* The result ends with an entry that has no id. */
static struct container *find_containers(void) {
    char **ids = list_ids(STATES);
    size_t count = 0;
    while (ids[count]) count++;
    struct container *all = calloc(count + 1, sizeof *all);
    for (size_t i = 0; i < count; i++) {
        all[i].id = ids[i];
        all[i].keeper = lock_holder(ids[i], KEEPER_LOCK);
        all[i].names = read_setting(ids[i], "dependency_names", &all[i].names_size);
        all[i].dependencies = read_setting(ids[i], "stops_before", &all[i].dependencies_size);
    }
    return all;
}

static bool has_name(const struct container *container, const char *name) {
    for (char *list = container->names, *end = list + container->names_size; list < end;)
        if (!strcmp(next_string(&list), name)) return true;
    return false;
}

static bool is_needed(const struct container *container, const struct container *all) {
    for (const struct container *other = all; other->id; other++)
        for (char *list = other->dependencies, *end = list + other->dependencies_size; other->keeper && list < end;)
            if (has_name(container, next_string(&list))) return true;
    return false;
}

static void ask_to_stop(struct container *container) {
    int timeout_s = stop_timeout_s(state_path(container->id, "runtime/formation"));
    container->kill_at_ms = now_ms() + (timeout_s + STOP_MARGIN_S) * 1000LL;
    kill(container->keeper, SIGTERM);
}

static void check_stopping(struct container *container) {
    container->keeper = lock_holder(container->id, KEEPER_LOCK);
    if (!container->keeper || now_ms() < container->kill_at_ms) return;
    kill(container->keeper, SIGQUIT);
    container->keeper = 0;
}

void stop_containers(void) {
    write_text(in_home("stopping"), "");
    for (struct container *all = find_containers();; usleep(POLL_US)) {
        struct container *running = NULL;
        bool is_any_stopping = false;
        for (struct container *each = all; each->id; each++)
            if (each->keeper && each->kill_at_ms) check_stopping(each);
        for (struct container *each = all; each->id; each++) {
            if (!each->keeper) continue;
            if (!each->kill_at_ms && !is_needed(each, all)) ask_to_stop(each);
            is_any_stopping |= each->kill_at_ms != 0;
            running = each;
        }
        if (!running) return;
        /* Containers of two releases can depend on each other. */
        if (!is_any_stopping) ask_to_stop(running);
    }
}
