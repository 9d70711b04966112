/* The service as one unit: its main process and all descendants, in one cgroup.
 *
 * A service that expects to be PID 1 also gets its own PID and mount namespaces. That holds for container images and for the
 * usual container init programs; the variable FORMATION_PID_1 decides otherwise. The link `namespaces` in the runtime's
 * directory leads to them while the service runs. In an app VM, crun makes the namespaces, and every service has them.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "agent.h"
#include "container/container.h"

enum {
    POLL_US = 10 * 1000,
    /* A killed process ends when its disk I/O does. */
    KILL_TIMEOUT_MS = 5000,
};

static const char *const INIT_PROGRAMS[] = {
    "init", "tini", "tini-static", "dumb-init", "catatonit", "docker-init", "s6-svscan", "my_init", "runit", "runit-init",
};

static bool is_pid_1;

bool needs_pid_1(const char *program) {
    bool is_init = false;
    for (size_t i = 0; program && i < sizeof INIT_PROGRAMS / sizeof *INIT_PROGRAMS; i++)
        is_init |= !strcmp(strrchr(program, '/') ? strrchr(program, '/') + 1 : program, INIT_PROGRAMS[i]);
    return service_option("FORMATION_PID_1", is_init);
}

static void prepare_once(void) {
    static bool is_prepared;
    if (is_prepared) return;
    is_prepared = true;
    is_pid_1 = needs_pid_1(read_file(home, "/image/entrypoint", &(size_t){0}));
    mount_cgroups();
    const char *cpu_max = read_file(home, "/vm/cpu_max", &(size_t){0});
    if (cpu_max
        && !(write_text(in_home("cgroup/cgroup.subtree_control"), "+cpu") && write_text(in_home(SERVICE_CGROUP "/cpu.max"), cpu_max)))
        report("note the service runs without its CPU limit: %s", strerror(errno));
    /* A volume that is added later must appear in the service's mount namespace too. */
    if (is_pid_1) mount(NULL, "/", NULL, MS_REC | MS_SHARED, NULL);
}

/* This process's id outside the service's PID namespace; 0 on failure. Call it before /proc is the service's. */
static pid_t outer_pid(void) {
    char text[16] = "";
    return readlink("/proc/self", text, sizeof text - 1) < 0 ? 0 : atoi(text);
}

static bool enter_namespaces(void) {
    char path[64];
    pid_t pid = outer_pid();
    if (!pid) return false;
    snprintf(path, sizeof path, "/proc/%d/ns", pid);
    return !mount(NULL, "/", NULL, MS_REC | MS_SLAVE, NULL)
           && !mount("proc", "/proc", "proc", MS_NOSUID | MS_NODEV | MS_NOEXEC, NULL) && !symlink(path, in_home("namespaces"));
}

static void take_streams(const int streams[3]) {
    for (int fd = 0; fd < 3; fd++) dup2(streams[fd], fd);
}

static pid_t start_with_crun(const int streams[3]) {
    char path[64], *program = read_file(home, "/image/entrypoint", &(size_t){0});
    pid_t pid = fork_for_crun("service", !needs_pid_1(program));
    free(program);
    if (!pid) {
        take_streams(streams);
        _exit(begin_service());
    }
    is_pid_1 = !shared_pid_namespace;
    snprintf(path, sizeof path, "/proc/%d/ns", pid);
    if (pid > 0) symlink(path, in_home("namespaces"));
    return pid;
}

pid_t start_service(const int streams[3]) {
    if (is_sub_guest()) return start_with_crun(streams);
    prepare_once();
    pid_t pid = is_pid_1 ? syscall(SYS_clone, CLONE_NEWPID | CLONE_NEWNS | SIGCHLD, 0, 0, 0, 0) : fork();
    if (pid) return pid;
    reset_signals();
    setsid();
    take_streams(streams);
    if (enter_service_cgroup() && (!is_pid_1 || enter_namespaces())) _exit(begin_service());
    dprintf(2, "formation: cannot isolate the service: %s\n", strerror(errno));
    _exit(126);
}

/* The kernel discards a signal for which PID 1 has no handler. Waiting out the stop timeout would end the same way, but later. */
void signal_service(pid_t service, int number) { kill(service, is_pid_1 && would_die_of(service, number) ? SIGKILL : number); }

void kill_service(void) {
    unlink(in_home("namespaces"));
    write_text(in_home(SERVICE_CGROUP "/cgroup.kill"), "1");
    int64_t until_ms = now_ms() + KILL_TIMEOUT_MS;
    while (read_field(in_home(SERVICE_CGROUP "/cgroup.events"), "populated ", 10) && now_ms() < until_ms) usleep(POLL_US);
    if (!is_sub_guest()) return;
    /* As in Docker, each run of a container has a new cgroup and empty tmpfs mounts. */
    remove_cgroup(in_home(SERVICE_CGROUP));
    mkdir(in_home(SERVICE_CGROUP), 0755);
    empty_container_tmpfs();
}

int64_t service_cpu_us(void) { return read_field(in_home(SERVICE_CGROUP "/cpu.stat"), "usage_usec ", 10); }

/* Return in a child, and stay behind to adopt its orphans until all have ended.
 *
 * They would otherwise become the service's children. PostgreSQL takes a child that dies of a signal for a crash, so a health
 * check that times out, or a closed terminal, would end all its connections.
 */
static void fork_below_reaper(int reports) {
    struct reaper_report news = {.reaper = outer_pid()};
    sigset_t all;
    sigfillset(&all);
    sigprocmask(SIG_BLOCK, &all, NULL);
    signal(SIGCHLD, SIG_DFL);
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    if (is_sub_guest()) prepare_to_join();
    pid_t child = news.reaper ? fork() : -1;
    if (child < 0) _exit(125);
    if (!child) {
        news.program = outer_pid();
        if (write(reports, &news, sizeof news) < 0) _exit(125);
        return;
    }
    if (is_about_to_join()) disarm();
    dup2(reports, 0);
    close_from(1);
    for (pid_t pid; (pid = wait(&news.status)) > 0;)
        if (pid == child && write(0, &news, sizeof news) >= 0) child = 0;
    _exit(0);
}

pid_t fork_beside_service(int reports) {
    int pids = open(in_home("namespaces/pid"), O_RDONLY | O_CLOEXEC);
    if (pids < 0) return fork();
    int mounts = open(in_home("namespaces/mnt"), O_RDONLY | O_CLOEXEC), own = open("/proc/self/ns/pid", O_RDONLY | O_CLOEXEC);
    pid_t pid = -1;
    if (mounts >= 0 && own >= 0 && !setns(pids, CLONE_NEWPID)) {
        pid = fork();
        if (pid) setns(own, CLONE_NEWPID);
        else fork_below_reaper(reports);
        if (!pid && !is_about_to_join() && setns(mounts, CLONE_NEWNS)) _exit(126);
    }
    close(pids);
    close(mounts);
    close(own);
    /* The service may have ended meanwhile. */
    return pid < 0 ? fork() : pid;
}
