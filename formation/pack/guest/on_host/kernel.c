/* Keeps a runtime on the host from changing what all processes of that kernel share. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "../net/router.h"
#include "on_host.h"

/* The settings of the IPC and UTS namespaces, which Docker also accepts in `sysctls`. */
static const char *const OWN_SETTINGS[] = {
    "fs/mqueue",     "kernel/hostname", "kernel/domainname", "kernel/msgmax", "kernel/msgmnb",          "kernel/msgmni",
    "kernel/sem",    "kernel/shmall",   "kernel/shmmax",     "kernel/shmmni", "kernel/shm_rmid_forced", NULL,
};
static const char *const SHARED_FILES[] = {"/proc/sysrq-trigger", "/proc/bus", "/proc/fs", "/proc/irq", "/proc/acpi", NULL};
static const char *const INHERITED[] = {"rp_filter", "src_valid_mark", "arp_ignore", "arp_announce", "arp_filter", "proxy_arp", NULL};

bool is_on_host(void) { return !access(RUNTIME "/formation/vm/on_host", F_OK); }

bool is_in_host_network(void) { return !access(in_home("container/host_network"), F_OK); }

static bool is_in_cgroup(pid_t pid, const char *prefix) {
    char *path = formatted("/proc/%d/cgroup", pid), *groups = read_file(path, "", &(size_t){0});
    /* The line of cgroup v2 is the last. The path of a cgroup outside the reader's namespace begins with `..`. */
    const char *line = groups ? strstr(groups, "0::/") : NULL;
    bool is_inside = line && strncmp(line, "0::/..", strlen("0::/..")) && !strncmp(line + strlen("0::"), prefix, strlen(prefix));
    free(path);
    free(groups);
    return is_inside;
}

bool is_own_process(pid_t pid) { return !is_on_host() || is_in_cgroup(pid, "/"); }

bool is_own_container_process(pid_t pid) {
    static const char *prefix;
    if (!is_on_host() || !is_sub_guest()) return is_own_process(pid);
    if (!prefix) prefix = formatted("/containers/%s/", strtok(read_file(home, "/vm/id", &(size_t){0}), "\n"));
    return is_in_cgroup(pid, prefix);
}

bool note_boot_time(const char *path) {
    struct stat marker;
    if (!is_on_host()) return true;
    if (stat(RUNTIME "/formation/vm/on_host", &marker)) return false;
    /* In a clone, a file's time in whole seconds tells whether the original or this app has used it. */
    time_t booted_s = marker.st_ctime + 1;
    if (!access(SEALED, F_OK) && time(NULL) < booted_s) sleep(1);
    return write_text(path, formatted("btime %lld\n", (long long)booted_s));
}

static bool keep_writable(const char *setting) {
    const char *path = formatted("/proc/sys/%s", setting);
    if (mount(path, path, NULL, MS_BIND, NULL)) return errno == ENOENT;
    return !mount(NULL, path, NULL, MS_REMOUNT | MS_BIND, NULL);
}

bool mount_proc(void) {
    if (mount("proc", "/proc", "proc", MS_NOSUID | MS_NODEV | MS_NOEXEC, NULL)) return false;
    if (!is_on_host()) return true;
    for (const char *const *path = SHARED_FILES; *path; path++)
        if (!bind_read_only(*path, *path) && errno != ENOENT) return false;
    if (!bind_read_only("/proc/sys", "/proc/sys")) return false;
    for (const char *const *setting = OWN_SETTINGS; *setting; setting++)
        if (!keep_writable(*setting)) return false;
    return is_in_host_network() || keep_writable("net");
}

void reset_network_settings(void) {
    if (!is_on_host()) return;
    write_text("/proc/sys/net/ipv4/ip_forward", "0");
    for (const char *const *name = INHERITED; *name; name++)
        for (const char *const *scope = (const char *[]){"all", "default", "lo", "eth0", "eth1", NULL}; *scope; scope++)
            set_interface_option("ipv4", *scope, *name, "0");
}

bool find_host_disk(const char *serial, char *device, size_t size) {
    char *link = formatted(DISK_LINKS "/%s", serial);
    ssize_t length = readlink(link, device, size - 1);
    free(link);
    if (length > 0) device[length] = 0;
    return length > 0;
}
