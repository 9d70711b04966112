/* What the programs of a container image expect of their runtime: its marker file, their own cgroup, and resource limits. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/param.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../agent.h"

static bool is_container(void) { return !access(in_home("image/container"), F_OK); }

void prepare_container(void) {
    if (!is_container()) return;
    close(open("/.dockerenv", O_RDONLY | O_CREAT | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC, 0755));
    if (is_sub_guest()) return;
    mount_cgroups();
    write_text(in_home("cgroup/cgroup.subtree_control"), "+cpu +memory +pids");
    /* It is writable, as in a privileged container, for a service that manages cgroups itself. */
    mount(in_home(SERVICE_CGROUP), "/sys/fs/cgroup", NULL, MS_BIND, NULL);
}

void mount_cgroups(void) {
    mkdir(in_home("cgroup"), 0700);
    if (access(in_home("cgroup/cgroup.procs"), F_OK)) mount("cgroup2", in_home("cgroup"), "cgroup2", MS_NOSUID | MS_NODEV | MS_NOEXEC, NULL);
    mkdir(in_home(SERVICE_CGROUP), 0755);
}

static int remove_child(const char *path, const struct stat *status, int kind, struct FTW *place) {
    if (kind == FTW_DP && place->level) rmdir(path);
    return 0;
}

void remove_cgroup(const char *path) {
    if (!rmdir(path) || errno == ENOENT) return;
    nftw(path, remove_child, WALK_DEPTH_MAX, FTW_DEPTH | FTW_PHYS);
    rmdir(path);
}

bool enter_service_cgroup(void) {
    if (!write_text(in_home(SERVICE_CGROUP "/cgroup.procs"), "0")) {
        /* A cgroup whose children have controllers takes no process, and an earlier run may have left it so. */
        nftw(in_home(SERVICE_CGROUP), remove_child, WALK_DEPTH_MAX, FTW_DEPTH | FTW_PHYS);
        write_text(in_home(SERVICE_CGROUP "/cgroup.subtree_control"), "-cpu -memory -pids");
        if (!write_text(in_home(SERVICE_CGROUP "/cgroup.procs"), "0")) return false;
    }
    /* Runtimes append the path in /proc/self/cgroup to the mount point. */
    return !is_container() || !unshare(CLONE_NEWCGROUP);
}

void apply_limits(void) {
    size_t size;
    unsigned resource;
    long long soft, hard;
    /* As in Docker. The kernel derives its default from the memory size. */
    setrlimit(RLIMIT_NPROC, &(struct rlimit){RLIM_INFINITY, RLIM_INFINITY});
    for (char *lines = read_file(home, "/vm/limits", &size), *line; (line = strsep(&lines, "\n"));) {
        if (sscanf(line, "%u %lld %lld", &resource, &soft, &hard) != 3) continue;
        const char *files_max = resource == RLIMIT_NOFILE ? read_file("/proc/sys/fs/nr_open", "", &size) : NULL;
        rlim_t ceiling = files_max ? strtoull(files_max, NULL, 10) : RLIM_INFINITY;
        if (setrlimit(resource, &(struct rlimit){MIN((rlim_t)soft, ceiling), MIN((rlim_t)hard, ceiling)}))
            dprintf(2, "formation: cannot set resource limit %u: %s\n", resource, strerror(errno));
    }
}
