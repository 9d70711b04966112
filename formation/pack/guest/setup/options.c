/* `agent options HOME early|late`: carries out the steps of one stage in `vm/options`, which guest/options.py writes.
 *
 * A failure prints the reason and returns 1. A kernel setting that cannot be changed is only noted on the console, because
 * Compose files often name settings of modules that the service does not need in a guest.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../agent.h"
#include "../container/container.h"

enum { TMPFS_FLAGS = MS_NOSUID | MS_NODEV };

static int refuse(const char *what, const char *path) {
    printf("%s %s: %s\n", what, path, strerror(errno));
    return 1;
}

int vm_network = -1;

/* A container's network namespace lacks the settings of the whole kernel, such as net.core.rmem_max, or has them read-only.
 * Those of an interface are never passed on, because the VM's interfaces belong to its router. */
static bool set_in_vm_network(const char *path, const char *value) {
    int cause = errno, status;
    if (vm_network < 0 || (cause != ENOENT && cause != EACCES) || strstr(path, "/conf/") || strstr(path, "/neigh/")) return false;
    pid_t child = fork();
    if (!child) _exit(!setns(vm_network, CLONE_NEWNET) && write_text(path, value) ? 0 : errno);
    if (child < 0 || waitpid(child, &status, 0) != child) return false;
    errno = WEXITSTATUS(status);
    return !status;
}

static void set_sysctl(const char *name, const char *value) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "/proc/sys/%s", name);
    if (!*value) value = "\n";
    if (write_text(path, value) || set_in_vm_network(path, value)) return;
    dprintf(2, "formation: cannot set the sysctl %s: %s\n", name, strerror(errno));
}

static int mount_tmpfs(const char *path, const char *size) {
    char real[PATH_MAX];
    make_directories(path);
    /* /run is in memory already, and holds the runtime. */
    if (realpath(path, real) && !strcmp(real, "/run")) return chmod(real, 01777) ? refuse("tmpfs", path) : 0;
    if (hides_runtime(path)) return errno = EBUSY, refuse("tmpfs", path);
    return mount("tmpfs", path, "tmpfs", TMPFS_FLAGS, size) ? refuse("tmpfs", path) : 0;
}

static int make_root_read_only(void) {
    size_t size;
    const char *workdir = read_file(home, "/image/workdir", &size);
    if (workdir) make_directories(workdir);
    /* A container's /run is a part of its root, but a mount of its own. */
    struct stat root, run;
    bool has_run = !stat("/", &root) && !stat("/run", &run) && root.st_dev == run.st_dev;
    if (has_run && mount(NULL, "/run", NULL, MS_REMOUNT | MS_BIND | MS_RDONLY, NULL)) return refuse("read-only root", "/run");
    return mount(NULL, "/", NULL, MS_REMOUNT | MS_BIND | MS_RDONLY, NULL) ? refuse("read-only root", "/") : 0;
}

static int apply(const char *kind, const char *path, const char *value) {
    if (!strcmp(kind, "sysctl")) set_sysctl(path, value);
    if (!strcmp(kind, "shm") && mount(NULL, "/dev/shm", NULL, MS_REMOUNT | TMPFS_FLAGS, value)) return refuse("size of", "/dev/shm");
    if (!strcmp(kind, "tmpfs")) return mount_tmpfs(path, value);
    if (!strcmp(kind, "container tmpfs")) return mount_container_tmpfs(path, value) ? 0 : refuse("tmpfs", path);
    if (!strcmp(kind, "docker socket")) return mount_docker_socket(path) ? 0 : refuse("Docker socket", path);
    if (!strcmp(kind, "files")) return mount_private_files("");
    return strcmp(kind, "read-only") ? 0 : make_root_read_only();
}

int apply_options(const char *stage) {
    size_t size = 0;
    char *list = read_file(home, "/vm/options", &size);
    for (char *end = list + size; list < end;) {
        const char *when = next_string(&list), *kind = next_string(&list), *path = next_string(&list), *value = next_string(&list);
        if (!strcmp(when, stage) && apply(kind, path, value)) return 1;
    }
    return 0;
}
