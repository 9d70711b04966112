/* The keeper of a container: the parent of its sub-guest, in the app VM's own mount namespace.
 *
 * Rules: (1) it outlives the host's connection; (2) it ends only when no process of the container is left, and so no mount; a
 * root is therefore never in use twice; (3) it passes SIGTERM on to the supervisor, and SIGQUIT kills the container.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../net/vpn/vpn.h"
#include "../on_host/on_host.h"
#include "container.h"

enum {
    /* Longer than the longest pause between two starts of a service. */
    OWNER_TIMEOUT_MS = 40 * 1000,
    OWNER_POLL_NS = 100 * 1000 * 1000,
    POLL_US = 10 * 1000,
    /* The same on every architecture. Older C libraries lack their names. */
    SYS_OPEN_TREE = 428,
    CLONE_TREE = 1,
};

/* These files of the app VM are also the sub-guest's. What the host's programs write to the console goes to its log. */
static const char *const LINKS[][2] = {
    {AGENT, "formation/agent"},
    {RUNTIME "/formation/runtime_version", "formation/runtime_version"},
    {RUNTIME "/init", "init"},
    {"formation/log", "dev/console"},
};

static const char *id, *cgroup;
static sigset_t handled;

static void clean_up(void) {
    const char *events = formatted("%s/cgroup.events", cgroup);
    write_text(formatted("%s/cgroup.kill", cgroup), "1");
    while (read_field(events, "populated ", 10)) usleep(POLL_US);
    remove_cgroup(cgroup);
    remove_tree(state_path(id, "runtime"));
}

static bool prepare(const char *note) {
    unlink(state_path(id, "note"));
    if (!write_text(state_path(id, "note"), note)) return false;
    if (mkdir(state_path(id, "runtime"), 0755) || chdir(state_path(id, "runtime")) || !unpack_archive()) return false;
    for (size_t i = 0; i < sizeof LINKS / sizeof *LINKS; i++)
        if (link(LINKS[i][0], LINKS[i][1])) return false;
    if (!note_boot_time("formation/btime")) return false;
    return !mkdir(cgroup, 0755) && !mkdir(formatted("%s/runtime", cgroup), 0755) && !mkdir(formatted("%s/service", cgroup), 0755);
}

/* ---- the namespaces of other containers */

static const char *find_running(const char *name) {
    for (char **other = list_ids(STATES); *other; other++) {
        char *found = read_setting(*other, "name", &(size_t){0});
        bool is_named = found && !strcmp(found, name);
        free(found);
        if (is_named && !lstat(state_path(*other, "runtime/formation/namespaces"), &(struct stat){0})) return *other;
    }
    return NULL;
}

static bool pause_unless_stopped(void) {
    int number = sigtimedwait(&handled, NULL, &(struct timespec){.tv_nsec = OWNER_POLL_NS});
    return number != SIGTERM && number != SIGQUIT;
}

/* Wait until the service of this name runs, and return the id of its container. A failure is printed. */
static const char *await_owner(const char *name) {
    for (int64_t until_ms = now_ms() + OWNER_TIMEOUT_MS; now_ms() < until_ms;) {
        const char *owner = find_running(name);
        if (owner) return owner;
        if (!pause_unless_stopped()) return NULL;
    }
    printf("cannot share a namespace with %s, which is not running\n", name);
    return NULL;
}

static bool enter_namespace(const char *owner, const char *kind) {
    int fd = open(state_path(owner, formatted("runtime/process/ns/%s", kind)), O_RDONLY | O_CLOEXEC);
    bool has_entered = fd >= 0 && !setns(fd, 0);
    if (!has_entered) puts(failure_of("cannot enter the shared namespace", kind));
    shut(&fd);
    return has_entered;
}

static bool create_namespace(int kind) {
    if (!unshare(kind)) return true;
    puts(failure_of("cannot create", "a namespace"));
    return false;
}

/* A process can join only a PID namespace below its own, so the whole sub-guest lives in that of the owner's sub-guest. */
static bool choose_pid_namespace(void) {
    const char *name = read_setting(id, "pid_of", &(size_t){0});
    if (read_setting(id, "host_pids", &(size_t){0})) {
        shared_pid_namespace = "/proc/self/ns/pid";
        return true;
    }
    if (!name) return create_namespace(CLONE_NEWPID);
    const char *owner = await_owner(name);
    if (!owner) return false;
    shared_pid_namespace = strdup(state_path(owner, "runtime/formation/namespaces/pid"));
    return enter_namespace(owner, "pid");
}

static bool choose_ipc_namespace(int *shm) {
    const char *name = read_setting(id, "ipc_of", &(size_t){0});
    if (!name) return create_namespace(CLONE_NEWIPC);
    const char *owner = await_owner(name);
    if (!owner) return false;
    /* The restart of one must not remove what the other uses. */
    write_text(state_path(owner, "runtime/formation/shares_ipc"), "");
    write_text(state_path(id, "runtime/formation/shares_ipc"), "");
    int own = open("/proc/self/ns/mnt", O_RDONLY | O_CLOEXEC);
    if (!enter_namespace(owner, "ipc") || !enter_namespace(owner, "mnt")) return false;
    *shm = syscall(SYS_OPEN_TREE, AT_FDCWD, CONTAINER_ROOT "/dev/shm", CLONE_TREE | O_CLOEXEC);
    if (*shm >= 0 && !setns(own, CLONE_NEWNS)) return !close(own);
    puts(failure_of("cannot share /dev/shm with", name));
    return false;
}

/* Many services need the internet when they start. After the timeout, one starts without it. */
static bool await_network(void) {
    if (read_setting(id, "host_network", &(size_t){0})) return true;
    const char *why = join_guard(id);
    if (why) puts(why);
    for (int64_t until_ms = now_ms() + OWNER_TIMEOUT_MS; !why && awaits_tunnel() && now_ms() < until_ms;)
        if (!pause_unless_stopped()) return false;
    note_block();
    return !why;
}

/* ---- the sub-guest */

static int run_sub_guest(void) {
    int shm = -1;
    sigset_t pending;
    if (!choose_ipc_namespace(&shm) || !enter_sub_guest(id, shm)) return 1;
    sigpending(&pending);
    return sigismember(&pending, SIGTERM) ? 0 : supervise();
}

static void keep(void) {
    const char *modules = read_setting(id, "modules", &(size_t){0});
    if (!await_network()) return;
    if (modules) load_modules(modules);
    make_room();
    if (!choose_pid_namespace()) return;
    pid_t supervisor = fork();
    if (!supervisor) _exit(run_sub_guest());
    if (supervisor < 0) {
        puts(failure_of("cannot start", "a supervisor"));
        return;
    }
    symlink(formatted("/proc/%d", supervisor), "process");
    while (!waitpid(supervisor, NULL, WNOHANG)) {
        int number = sigwaitinfo(&handled, NULL);
        if (number == SIGQUIT) kill(supervisor, SIGKILL);
        if (number != SIGTERM) continue;
        set_frozen(id, false);
        kill(supervisor, SIGTERM);
    }
}

static int check_running(const char *note) {
    const char *known = read_file(state_path(id, "note"), "", &(size_t){0});
    if (known && !strcmp(known, note)) return 0;
    puts("the container is still running with its previous configuration");
    return 1;
}

static int run_keeper(const char *note, int started) {
    setsid();
    sigemptyset(&handled);
    for (const int *number = (int[]){SIGCHLD, SIGTERM, SIGQUIT, 0}; *number; number++) sigaddset(&handled, *number);
    sigprocmask(SIG_BLOCK, &handled, NULL);
    signal(SIGPIPE, SIG_IGN);
    mkdir(state_path(id, ""), 0700);
    if (!take_lock(id, KEEPER_LOCK, false)) return check_running(note);
    if (!access(in_home("stopping"), F_OK)) {
        puts("the app VM is shutting down");
        return 1;
    }
    /* An earlier keeper may have been killed. */
    clean_up();

    int listener = listen_for_tunnels(id);
    int failure = open(state_path(id, "failure"), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    if (listener < 0 || failure < 0 || !prepare(note)) {
        puts(failure_of("cannot store", "the container's configuration"));
        clean_up();
        return 1;
    }
    /* The agent inherits the listener as its standard input, which every other program replaces. */
    dup2(listener, 0);
    dup2(failure, 1);
    dup2(failure, 2);
    write(started, "", 1);
    keep();
    leave_guard();
    clean_up();
    return 0;
}

int start_container(const char *container_id, const char *note) {
    int started[2], status;
    id = container_id;
    cgroup = formatted(CGROUPS "/%s", id);
    setenv("template_s", formatted("%.3f", now_ms() / 1000.0), true);
    setvbuf(stdout, NULL, _IONBF, 0);
    pid_t keeper = pipe2(started, O_CLOEXEC) ? -1 : fork();
    if (!keeper) _exit(run_keeper(note, started[1]));
    if (keeper < 0) {
        puts(failure_of("cannot start", "the container"));
        return 1;
    }
    close(started[1]);
    if (read(started[0], &(char){0}, 1) == 1) return 0;
    return waitpid(keeper, &status, 0) != keeper || status;
}
