/* Sets up a sub-guest as `init` does a plain guest, without starting a program for each step.
 *
 * All mounts are in the sub-guest's own namespace, so they end with its last process. The app VM's root stays in that namespace,
 * outside the root directory, and crun.c returns to it. No path of the container is resolved before the change of root.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <glob.h>
#include <limits.h>
#include <sched.h>
#include <stdio.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../attached/attached.h"
#include "../net/router.h"
#include "../net/vpn/vpn.h"
#include "../on_host/on_host.h"
#include "container.h"

enum {
    INERT = MS_NOSUID | MS_NODEV | MS_NOEXEC,
    /* The same on every architecture. Older C libraries lack their names. */
    SYS_MOVE_MOUNT = 429,
    FROM_DESCRIPTOR = 4,
};

#define DISK_FULL "the app VM's root disk is full; free space in it or on its node, or use up --force-recreate or formation vm resize --disk"

/* overlayfs becomes read-only if it cannot create its work directory. */
static const char *write_failure(const char *path) {
    return errno == ENOSPC || errno == EROFS ? DISK_FULL : failure_of("cannot create", path);
}

static bool bind_mount(const char *source, const char *path) { return !mount(source, path, NULL, MS_BIND, NULL); }

/* ---- in the unpacked archive, which becomes /run/formation */

static const char *isolate(const char *id) {
    const char *runtime = strdup(state_path(id, "runtime"));
    home = formatted("%s/formation", runtime);
    if (!write_text(formatted(CGROUPS "/%s/runtime/cgroup.procs", id), "0")) return failure_of("cannot enter", "its cgroup");
    if (!is_on_host()) vm_network = open("/proc/self/ns/net", O_RDONLY | O_CLOEXEC);
    const char *why = enter_container_network(id);
    if (why) return why;
    /* A disk that the host unmounts must not stay mounted here. */
    bool is_isolated = !unshare(CLONE_NEWNS | CLONE_NEWUTS) && !mount(NULL, "/", NULL, MS_REC | MS_SLAVE, NULL);
    return is_isolated && bind_mount(runtime, runtime) && !chdir(runtime) ? NULL : failure_of("cannot create", "its namespaces");
}

/* Keep only the container's own volumes and shares, so that the others can be detached. */
static const char *take_sources(void) {
    size_t size = 0;
    for (char *list = read_file(home, "/container/sources", &size), *end = list + size; list < end;) {
        struct stat own, parent;
        const char *source = next_string(&list);
        const char *name = strrchr(source, '/') + 1, *directory = strndup(source, name - 1 - source);
        make_directories(source + 1);
        /* A share inside another one is looked up again, because it may have been replaced since the app VM started. */
        if (!strcmp(directory, SHARES)) {
            if (!bind_share(name, source + 1)) return failure_of("cannot mount the shared directory", name);
            continue;
        }
        if (stat(source, &own) || stat(directory, &parent) || own.st_dev == parent.st_dev)
            return formatted("%s is not attached to the app VM", name);
        if (!bind_mount(source, source + 1)) return failure_of("cannot mount", source);
    }
    for (const char *const *path = (const char *[]){EXPORTS, SHARES, VOLUME_STAGING, NULL}; *path; path++) umount2(*path, MNT_DETACH);
    return NULL;
}

/* Replace anything but a directory, above all a link. */
static bool ensure_directory(const char *path) {
    struct stat status;
    if (!lstat(path, &status) && S_ISDIR(status.st_mode)) return true;
    unlink(path);
    return !mkdir(path, 0755);
}

static const char *mount_runtime(const char *id) {
    const char *disk = formatted(UPPER_LAYERS "/%s", id);
    mkdir(UPPER_LAYERS, 0700);
    if (!ensure_directory(UPPER_LAYERS) || !ensure_directory(disk)) return write_failure(disk);
    bool is_mounted = bind_mount(disk, "disk") && bind_mount(TOOLS "/base", "base") && bind_mount(RUNTIME "/ssh", "ssh")
                      && bind_mount(formatted(CGROUPS "/%s", id), "formation/cgroup")
                      && bind_read_only("formation/container", "formation/container");
    return is_mounted ? NULL : failure_of("cannot mount", "the runtime");
}

/* `init` has the rules for revisions. They have nothing to do until a container has had a second root. */
static bool choose_root(void) {
    int status;
    if (access("formation/vm/root", F_OK) && glob("disk/root.*", 0, NULL, &(glob_t){0})) return true;
    pid_t pid = fork();
    if (!pid) {
        if (!chroot(".")) execl("/base/bin/busybox", "sh", "/init", "choose-root", NULL);
        _exit(127);
    }
    return pid > 0 && waitpid(pid, &status, 0) == pid && !status;
}

static const char *prepare_upper_layer(void) {
    if (!choose_root()) return "cannot switch to another root; is the app VM's root disk full?";
    /* As in a plain guest, /run starts as the image has it. */
    bool is_discarded = !access("formation/vm/discard_root", F_OK);
    if (!remove_tree(is_discarded ? "disk/upper" : "disk/upper/run")) return failure_of("cannot empty", "the root");
    remove_tree("disk/runs");
    for (const char *const *path = (const char *[]){"disk/upper", "disk/work", NULL}; *path; path++)
        if (!ensure_directory(*path)) return write_failure(*path);
    return NULL;
}

/* Containers that mount the same layer share its page cache. */
static const char *mount_root(void) {
    const char *lower = "";
    for (char *names = read_file(home, "/image/layers", &(size_t){0}), *name; (name = strsep(&names, "\n")) && *name;) {
        char device[NAME_MAX];
        bool is_base = !strcmp(name, "base");
        const char *path = is_base ? name : formatted("layers/%s", name);
        lower = formatted("%s%s%s", lower, *lower ? ":" : "", path);
        if (is_base) continue;
        if (!find_plugged_layer(name, device, sizeof device)) return formatted("no disk: %s of the image did not appear", name);
        make_directories(path);
        if (mount(device, path, "erofs", MS_RDONLY, NULL)) return failure_of("cannot mount the image's layer", name);
    }
    const char *options = formatted("lowerdir=%s,upperdir=disk/upper,workdir=disk/work", lower);
    return mount("overlay", CONTAINER_ROOT, "overlay", MS_NODEV, options) ? failure_of("cannot stack", "the root") : NULL;
}

static const char *change_root(void) {
    for (const char *const *path = (const char *[]){"/dev", "/proc", "/sys", "/run", RUNTIME, NULL}; *path; path++)
        if (!ensure_directory(formatted(CONTAINER_ROOT "%s", *path))) return write_failure(*path);
    /* The service cannot rename a mount point, and so cannot put programs of its own in the place of the runtime's. */
    if (!bind_mount(CONTAINER_ROOT "/run", CONTAINER_ROOT "/run") || mount(".", CONTAINER_ROOT RUNTIME, NULL, MS_MOVE, NULL)
        || chroot(CONTAINER_ROOT) || chdir("/"))
        return failure_of("cannot enter", "the root");
    home = RUNTIME "/formation";
    return NULL;
}

/* ---- in the root */

static const char *mount_system(int shm) {
    if (!mount_proc()) return failure_of("cannot mount", "/proc");
    if (!bind_mount(RUNTIME "/dev", "/dev") || mount("devpts", "/dev/pts", "devpts", MS_NOEXEC, "gid=5,mode=620,ptmxmode=666"))
        return failure_of("cannot mount", "/dev");
    if (shm < 0 ? mount("tmpfs", "/dev/shm", "tmpfs", INERT, "mode=1777,size=64m")
                : syscall(SYS_MOVE_MOUNT, shm, "", AT_FDCWD, "/dev/shm", FROM_DESCRIPTOR))
        return failure_of("cannot mount", "/dev/shm");
    /* The service sees only parts of the volumes in here. crun.c unmounts them all through this mount. */
    if (!access(in_home("vm/copied"), F_OK) && !(ensure_directory(TREES) && bind_mount(TREES, TREES)))
        return failure_of("cannot mount", TREES);
    return NULL;
}

/* An unchanged file is left alone, so that the service can start on a full disk. */
static const char *copy_setting(const char *name, const char *path) {
    struct stat status;
    const char *text = read_file(home, name, &(size_t){0});
    const char *old = !lstat(path, &status) && S_ISREG(status.st_mode) ? read_file(path, "", &(size_t){0}) : NULL;
    if (!text || (old && !strcmp(old, text) && status.st_mode & S_IROTH)) return NULL;
    unlink(path);
    return write_text(path, text) && !chmod(path, 0644) ? NULL : write_failure(path);
}

static const char *set_names(void) {
    const char *name = read_file(home, "/vm/hostname", &(size_t){0});
    sethostname(name, strcspn(name, "\n"));
    mkdir("/etc", 0755);
    prepare_root();
    if (!share_listeners()) return failure_of("cannot join", "its two addresses");
    const char *failure = copy_setting("/vm/hostname", "/etc/hostname");
    if (!failure) failure = copy_setting("/vm/dns", "/etc/resolv.conf");
    if (failure || access(in_home(SHARED_DNS_FILE), F_OK)) return failure;
    return bind_mount(in_home(SHARED_DNS_FILE), "/etc/resolv.conf") ? NULL : failure_of("cannot mount", "/etc/resolv.conf");
}

static const char *mount_secrets(void) {
    if (access(RUNTIME "/run/secrets", F_OK)) return NULL;
    bool is_mounted = ensure_directory("/run/secrets") && bind_mount(RUNTIME "/run/secrets", "/run/secrets");
    return is_mounted ? NULL : failure_of("cannot mount", "/run/secrets");
}

static bool check(const char *why) {
    if (why) puts(why);
    return !why;
}

/* The supervisor copies these lines to the log. */
static void take_errors_as_notes(void) {
    int notes = open(in_home("notes"), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    dup2(notes, 2);
    shut(&notes);
}

/* A kernel setting that cannot be changed is no failure. */
static bool apply_early_options(void) {
    take_errors_as_notes();
    bool is_applied = !apply_options("early");
    shut(&vm_network);
    dup2(1, 2);
    return is_applied;
}

bool enter_sub_guest(const char *id, int shm) {
    if (!check(isolate(id)) || !check(take_sources()) || !check(mount_runtime(id))) return false;
    int locks = open(STATES "/.volume-locks", O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    if (!check(prepare_upper_layer()) || !check(mount_root()) || !check(change_root()) || !check(mount_system(shm))) return false;
    if (!check(set_names())) return false;
    if (!apply_early_options() || !check(mount_secrets()) || !check(mount_container_volumes(locks))) return false;
    if (mount_shares() || manage_copied("mount") || apply_options("late") || manage_copied("seal")) return false;
    close(locks);
    if (!check(create_serial_devices())) return false;
    take_errors_as_notes();
    /* Whatever the steps have printed was no failure. */
    return !ftruncate(1, 0) && !chdir("/");
}
