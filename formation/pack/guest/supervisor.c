/* PID 1 of a guest: starts the service, restarts it when it ends or reports its exit status, and shuts the guest down.
 *
 * Rules: (1) this process never waits for the host: it reports to the agent through a pipe; (2) no process of the service
 * outlives the main process; (3) on a stop request only the main process gets the stop signal; (4) the disks are synced before
 * anything waits for the log; (5) after the final exit of its service, the guest waits for the host's stop request, so the
 * status and the log outlast a node process that is down.
 *
 * Each container of an app VM has a supervisor too, which ends in place of a power-off. So does that of an app on the host.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/prctl.h>
#include <sys/reboot.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "agent.h"
#include "container/container.h"
#include "net/vpn/vpn.h"
#include "on_host/on_host.h"

enum {
    /* The restart delay doubles up to the maximum, and starts over once the service has run for STEADY_MS. */
    BACKOFF_S_MAX = 30,
    STEADY_MS = 10 * 1000,
    /* A reported problem is withdrawn once the service has run this long without another. */
    RECOVERED_MS = 60 * 1000,
    CRASH_LOOP_COUNT = 3,
    /* As in Docker, and in formation/core/model/workload/runs.py. */
    CANNOT_RUN_STATUS = 126,
    NOT_FOUND_STATUS = 127,
    TIMEOUT_STATUS = 124,
    /* A service has this long even if its hooks have used up the stop timeout, as in Kubernetes. */
    AFTER_HOOKS_MS = 2000,
    /* A container that is killed this soon after one of its processes ran out of memory has ended because of that. */
    OOM_CAUSE_MS = 3000,
    OPEN_FILE_COUNT_MAX = 1024 * 1024,
    /* Timers count too. The kernel's default follows the memory at boot, and is this with 16 GiB. */
    PENDING_SIGNAL_COUNT_MAX = 64 * 1024,
    /* A little longer than log.c takes to give up. */
    FLUSH_TIMEOUT_MS = 6000,
    REAP_TIMEOUT_MS = 2000,
    POLL_US = 10 * 1000,
    /* The console's script first loads modules, which would compete with a quick service's start and the host's first checks. */
    CONSOLE_DELAY_US = 300 * 1000,
    /* The longest record of /dev/kmsg. */
    KERNEL_RECORD_SIZE_MAX = 8192,
};

static pid_t service, probe, oom_victim;
static int output, signals, service_streams[3], terminal = -1;
/* The kernel's log, or a container's `memory.events`. */
static int oom_events;
static int64_t oom_at_ms;
/* How the service last ended; -1: it never has, or that has been reported as final. */
static int last_status = -1;
static int backoff_s = 1, crash_count;
/* 0: not scheduled. */
static int64_t started_at_ms, restart_at_ms, steady_at_ms, recovered_at_ms, timeout_at_ms;
/* Many services exit until their database is up, so a crash loop ends after STEADY_MS. A service that has run for so long
   between two crashes has relapsed, and its crash loop ends only after RECOVERED_MS. */
static bool has_relapsed;
static char last_cause[64];
static bool is_container, is_stopping, is_job, is_timed_out, has_oom_kill;
static bool restarts_on_success = true, restarts_on_failure = true;

static pid_t spawn(const char *program, char *const *arguments, unsigned delay_us) {
    pid_t pid = fork();
    if (pid) return pid;
    reset_signals();
    if (delay_us) usleep(delay_us);
    int console = open("/dev/console", O_WRONLY | O_NOCTTY | O_CLOEXEC);
    dup2(console, 1);
    dup2(console, 2);
    execv(program, arguments);
    _exit(127);
}

/* A container is ready only after its hooks. This process ends with them if an earlier run has been ready. */
static _Noreturn void probe_container(void) {
    reset_signals();
    /* The reapers of hooks must not remain as zombies, which would keep the container from ending. */
    signal(SIGCHLD, SIG_IGN);
    int status = service ? run_hooks("post_start") : 0;
    if (status) {
        report("problem a post_start hook ended with status %d", status);
        report("failed a post_start hook ended with status %d", status);
    }
    _exit(status || !access(in_home("ready"), F_OK) ? 0 : await_ready());
}

static void start_probe(void) {
    if (is_job) {
        write_text(in_home("ready"), "");
        report("ready");
    }
    if (is_container) {
        probe = fork();
        if (!probe) probe_container();
    } else if (access(in_home("ready"), F_OK)) {
        probe = spawn(AGENT, (char *[]){"agent", "ready", (char *)home, NULL}, 0);
    }
}

static void end_probe(void) {
    if (probe > 0) kill(probe, SIGKILL);
    probe = 0;
}

static void schedule_restart(const char *cause) {
    if (now_ms() - started_at_ms >= STEADY_MS) {
        backoff_s = 1;
        has_relapsed = crash_count > 0;
    }
    snprintf(last_cause, sizeof last_cause, "%s", cause);
    crash_count = MIN(crash_count + 1, CRASH_LOOP_COUNT);
    report("note the service %s; again in %d s", cause, backoff_s);
    report("failed the service %s", cause);
    /* The text has no counter, so a lasting crash loop is one event and not one for each restart. */
    if (crash_count < CRASH_LOOP_COUNT) report("problem the service %s and was restarted", cause);
    else report("problem crash loop: the service %s", cause);
    restart_at_ms = now_ms() + backoff_s * 1000;
    steady_at_ms = recovered_at_ms = 0;
    backoff_s = MIN(backoff_s * 2, BACKOFF_S_MAX);
}

/* Report that the service has ended for good. `cause` is empty, or starts with a space. */
static void finish(int status, const char *cause) {
    timeout_at_ms = steady_at_ms = recovered_at_ms = 0;
    last_status = -1;
    sync_guest();
    report("note the service ended with status %d", status);
    report("exited %d%s", status, cause);
}

static void start(void) {
    started_at_ms = now_ms();
    restart_at_ms = oom_at_ms = oom_victim = 0;
    has_oom_kill = false;
    if (is_container && !is_in_host_network()) forget_closed_connections();
    begin_network_run();
    service = start_service(service_streams);
    if (service < 0) {
        service = 0;
        end_network_run();
        if (restarts_on_failure) schedule_restart("could not be started: no memory or too many processes");
        else finish(CANNOT_RUN_STATUS, " oom");
        return;
    }
    if (crash_count) recovered_at_ms = started_at_ms + RECOVERED_MS;
    if (crash_count == CRASH_LOOP_COUNT && !has_relapsed) steady_at_ms = started_at_ms + STEADY_MS;
    start_probe();
}

/* The kernel logs each out-of-memory kill, with the victim's id and name. */
static void read_kernel_log(void) {
    char record[KERNEL_RECORD_SIZE_MAX], name[16];
    for (ssize_t size; (size = read(oom_events, record, sizeof record - 1)) > 0 || (size < 0 && errno == EPIPE);) {
        record[MAX(size, 0)] = 0;
        const char *text = strstr(record, "ut of memory: Killed process ");
        pid_t pid;
        if (!text || sscanf(text, "ut of memory: Killed process %d (%15[^)\n]", &pid, name) != 2) continue;
        /* A container that exceeds its own limit reports that itself. */
        if (strstr(record, "Memory cgroup") && is_app_vm()) continue;
        has_oom_kill = true;
        if (pid == service) {
            oom_victim = pid;
            continue;
        }
        report("problem out of memory: the kernel killed the process %s", name);
        if (!restart_at_ms) recovered_at_ms = now_ms() + RECOVERED_MS;
    }
}

static void read_memory_events(void) {
    static long known_count;
    char text[256] = "";
    const char *field = pread(oom_events, text, sizeof text - 1, 0) > 0 ? strstr(text, "oom_kill ") : NULL;
    long count = field ? atol(field + strlen("oom_kill ")) : known_count;
    if (count == known_count) return;
    known_count = count;
    has_oom_kill = true;
    oom_at_ms = now_ms();
    report("problem out of memory: the kernel killed a process of the service");
    if (!restart_at_ms) recovered_at_ms = now_ms() + RECOVERED_MS;
}

static void read_oom_events(void) {
    if (is_container) read_memory_events();
    else read_kernel_log();
}

static void handle_service_exit(int wait_status) {
    char cause[64];
    int status = last_status = exit_status_of(wait_status);
    end_network_run();
    end_probe();
    kill_service();
    if (terminal >= 0) drain_terminal(terminal, output);
    read_oom_events();
    if (status == 128 + SIGKILL && oom_at_ms && now_ms() - oom_at_ms < OOM_CAUSE_MS) oom_victim = service;
    if (oom_victim == service) strcpy(cause, "ran out of memory");
    else sprintf(cause, "ended with status %d", status);
    service = 0;
    if (is_stopping || is_timed_out) return;
    if (status ? restarts_on_failure : restarts_on_success) schedule_restart(cause);
    /* A shell passes on the status of a child that the kernel has killed. */
    else finish(status, has_oom_kill && status == 128 + SIGKILL ? " oom" : "");
}

/* Wait for the next event, at most until `until_ms` (0: without limit), and handle it. */
static void handle_events(int64_t until_ms) {
    struct pollfd polls[] = {{signals, POLLIN, 0}, {oom_events, is_container ? POLLPRI : POLLIN, 0}, {terminal, POLLIN, 0}};
    struct signalfd_siginfo received;
    int status;
    poll(polls, 3, until_ms ? MAX(0, until_ms - now_ms()) : -1);
    if (polls[1].revents) read_oom_events();
    if (polls[2].revents) drain_terminal(terminal, output);
    while (read(signals, &received, sizeof received) > 0) is_stopping |= received.ssi_signo != SIGCHLD;
    for (pid_t pid; (pid = waitpid(-1, &status, WNOHANG)) > 0;) {
        if (pid == probe) probe = 0;
        if (pid == service) handle_service_exit(status);
    }
}

static void run_pre_stop(int64_t until_ms) {
    end_probe();
    probe = fork();
    if (!probe) _exit(run_hooks("pre_stop"));
    while (probe > 0 && now_ms() < until_ms) handle_events(until_ms);
    if (probe > 0) report("note the pre_stop hooks did not end within the stop timeout");
    end_probe();
}

static void stop_service(void) {
    int timeout_s = stop_timeout_s(home), number = service_option("FORMATION_STOP_SIGNAL", SIGTERM);
    int64_t until_ms = now_ms() + timeout_s * 1000LL;
    end_network_run();
    if (!access(in_home("container/pre_stop.0"), F_OK)) {
        /* A client that shortens the stop timeout writes this file, because Docker's `-t` does not apply to hooks. */
        const char *hook_timeout_s = read_file(home, "/vm/hook_timeout_s", &(size_t){0});
        run_pre_stop(hook_timeout_s ? now_ms() + atoi(hook_timeout_s) * 1000LL : until_ms);
        until_ms = MAX(until_ms, now_ms() + AFTER_HOOKS_MS);
    }
    if (service) signal_service(service, number > 0 && number < NSIG ? number : SIGTERM);
    while (service && now_ms() < until_ms) handle_events(until_ms);
    if (!service) return;
    report("note the service did not stop within %d s and was killed", timeout_s);
    kill_service();
    last_status = 128 + SIGKILL;
}

static void time_out(void) {
    is_timed_out = true;
    stop_service();
    service = 0;
    finish(TIMEOUT_STATUS, " timeout");
}

static void read_restart_policy(void) {
    size_t size;
    const char *policy = read_file(home, "/vm/service_restart", &size), *timeout_s = read_file(home, "/vm/job", &size);
    is_job = timeout_s;
    restarts_on_success = !is_job && !policy;
    restarts_on_failure = !is_job && !(policy && !strcmp(policy, "never"));
    if (is_job && atoi(timeout_s)) timeout_at_ms = now_ms() + atoi(timeout_s) * 1000LL;
}

static void flush_disks_and_log(void) {
    sync_guest();
    report("flush");
    for (int64_t until_ms = now_ms() + FLUSH_TIMEOUT_MS; access(in_home("flushed"), F_OK) && now_ms() < until_ms;) usleep(POLL_US);
}

static void power_off(void) {
    if (is_app_vm()) stop_containers();
    /* The other processes are ended through their cgroup, and the kernel unmounts the disks. */
    if (is_on_host()) return flush_disks_and_log();
    /* Terminate shells and their children. The agent ignores the signal. */
    kill(-1, SIGTERM);
    flush_disks_and_log();
    kill(-1, SIGKILL);
    for (int64_t until_ms = now_ms() + REAP_TIMEOUT_MS; now_ms() < until_ms;) {
        pid_t pid = waitpid(-1, NULL, WNOHANG);
        if (pid < 0) break;
        if (!pid) usleep(POLL_US);
    }
    sync_guest();
    manage_volumes(1, (char *[]){"seal"});
    reboot(RB_POWER_OFF);
}

static void shut_down(void) {
    end_probe();
    report("note shutting down");
    report("stopping");
    if (service) stop_service();
    if (!is_container) return power_off();
    if (last_status >= 0) report("stopped %d", last_status);
    flush_disks_and_log();
}

static void open_descriptors(void) {
    sigset_t handled;
    sigemptyset(&handled);
    /* busybox's halt, poweroff and reboot send USR1, USR2 and TERM. */
    for (const int *number = (int[]){SIGCHLD, SIGTERM, SIGUSR1, SIGUSR2, SIGPWR, 0}; *number; number++) sigaddset(&handled, *number);
    sigprocmask(SIG_BLOCK, &handled, NULL);
    signals = signalfd(-1, &handled, SFD_NONBLOCK | SFD_CLOEXEC);
    oom_events = open(is_container ? in_home("cgroup/memory.events") : "/dev/kmsg", O_RDONLY | O_NONBLOCK | O_CLOEXEC);
    lseek(oom_events, 0, SEEK_END);
    /* The pipe keeps a reader here, so it loses nothing while the agent restarts. */
    open(in_home("words"), O_RDWR | O_CLOEXEC);
    output = open_named_pipe("log", O_WRONLY);
    /* Container images write to /proc/1/fd/1 to reach the log. */
    dup2(output, 1);
    dup2(output, 2);
    service_streams[0] = open("/dev/null", O_RDWR | O_CLOEXEC);
    service_streams[1] = service_streams[2] = output;
    if (is_container) terminal = open_streams(service_streams);
}

static void spawn_programs(void) {
    /* Without a port to the host, the agent's listener is the standard input. */
    if (is_container || is_on_host()) spawn(AGENT, (char *[]){"agent", (char *)home, "", "0", NULL}, 0);
    else spawn(AGENT, (char *[]){"agent", (char *)home, NULL}, 0);
    if (is_container) return;
    spawn(AGENT, (char *[]){"agent", "volumes", "grow", NULL}, 0);
    if (is_on_host()) {
        spawn(AGENT, (char *[]){"agent", "volumes", "trim", NULL}, 0);
        return;
    }
    /* Without the port, the agent needs one of those modules to reach the host. */
    spawn(BUSYBOX, (char *[]){"sh", RUNTIME "/init", "console", NULL}, find_port() ? CONSOLE_DELAY_US : 0);
}

int supervise(void) {
    char hostname[MAXHOSTNAMELEN + 1] = "";
    struct stat command;
    is_container = is_sub_guest();
    /* The supervisor powers the machine off, so it must run only as a guest's PID 1. */
    if (getpid() != 1 && !is_container && !is_on_host()) return 2;
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    /* A process can have only one such filter, and each container installs its own. The host's kernel needs none. */
    if (!is_app_vm() && !is_on_host()) redirect_watches();
    open_descriptors();
    setrlimit(RLIMIT_NOFILE, &(struct rlimit){OPEN_FILE_COUNT_MAX, OPEN_FILE_COUNT_MAX});
    if (!is_on_host()) setrlimit(RLIMIT_SIGPENDING, &(struct rlimit){PENDING_SIGNAL_COUNT_MAX, PENDING_SIGNAL_COUNT_MAX});
    gethostname(hostname, sizeof hostname - 1);
    read_restart_policy();
    if (!is_job && (is_container || !is_on_host())) dprintf(output, "formation: %s: press Enter for a shell\n", hostname);
    const char *notes = read_file(home, "/notes", &(size_t){0});
    if (notes) dprintf(output, "%s", notes);
    if (!stat(in_home("image/entrypoint"), &command) && command.st_size) {
        start();
    } else if (is_job) {
        dprintf(output, "formation: the image has no command, and none was given\n");
        finish(NOT_FOUND_STATUS, "");
    } else {
        if (!access(in_home("vm/maintenance"), F_OK)) report("note in maintenance: the service is not started");
        else if (!is_app_vm()) report("note no entrypoint");
        start_probe();
    }
    spawn_programs();
    while (!is_stopping) {
        if (restart_at_ms && now_ms() >= restart_at_ms) start();
        if (steady_at_ms && now_ms() >= steady_at_ms) {
            steady_at_ms = 0;
            report("problem the service %s and was restarted", last_cause);
        }
        if (recovered_at_ms && now_ms() >= recovered_at_ms) {
            recovered_at_ms = crash_count = 0;
            report("problem ");
        }
        if (timeout_at_ms && now_ms() >= timeout_at_ms) time_out();
        else handle_events(timeout_at_ms ? timeout_at_ms : restart_at_ms ? restart_at_ms : steady_at_ms ? steady_at_ms : recovered_at_ms);
    }
    shut_down();
    return 0;
}
