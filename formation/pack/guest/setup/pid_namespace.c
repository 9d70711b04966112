/* Runs a command in a PID namespace of its own, and passes signals on to it.
 *
 * The kernel discards a signal for which PID 1 of a namespace has no handler, so the parent must kill such a process itself.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../agent.h"
#include "../container/container.h"

enum { POLL_US = 10 * 1000, SUSPEND_TIMEOUT_MS = 1000 };

bool would_die_of(pid_t service, int number) {
    char status[32];
    unsigned long long bit = 1ULL << (number - 1);
    snprintf(status, sizeof status, "/proc/%d/status", service);
    if (number == SIGWINCH || number == SIGCHLD || number == SIGURG || (number >= SIGCONT && number <= SIGTTOU)) return false;
    if ((read_field(status, "SigCgt:", 16) | read_field(status, "SigIgn:", 16)) & bit) return false;
    /* A process inside sigwait shows the awaited signals as unblocked. Suspending it brings back its real mask. */
    siginfo_t event = {0};
    kill(service, SIGSTOP);
    for (int64_t until_ms = now_ms() + SUSPEND_TIMEOUT_MS; !event.si_pid && now_ms() < until_ms; usleep(POLL_US))
        waitid(P_PID, service, &event, WSTOPPED | WEXITED | WNOHANG | WNOWAIT);
    unsigned long long handled =
        read_field(status, "SigCgt:", 16) | read_field(status, "SigIgn:", 16) | read_field(status, "SigBlk:", 16);
    if (event.si_pid && event.si_code == CLD_STOPPED && !(handled & bit)) return true;
    kill(service, SIGCONT);
    return false;
}

int wait_passing_signals(pid_t child, bool is_init) {
    sigset_t all;
    sigfillset(&all);
    for (int status, fatal = 0;;) {
        int number = sigwaitinfo(&all, NULL);
        for (pid_t pid; (pid = waitpid(-1, &status, WNOHANG)) > 0;)
            if (pid == child) return WIFSIGNALED(status) ? 128 + (fatal ? fatal : WTERMSIG(status)) : WEXITSTATUS(status);
        if (number <= 0 || number == SIGCHLD) continue;
        /* SIGHUP means that the client has gone, and this process has two seconds left to clean up. */
        if (number == SIGHUP || (is_init && would_die_of(child, number))) fatal = number;
        kill(child, fatal ? SIGKILL : number);
    }
}

int refuse_command(const char *why) {
    dprintf(2, "formation: cannot run the command: %s\n", why);
    return NOT_RUN_STATUS;
}

pid_t fork_isolated(void) {
    sigset_t all;
    if (is_sub_guest() && isatty(0)) {
        /* A container lacks the privilege to take a terminal from another session. */
        signal(SIGHUP, SIG_IGN);
        ioctl(0, TIOCNOTTY);
        signal(SIGHUP, SIG_DFL);
    }
    sigfillset(&all);
    sigprocmask(SIG_BLOCK, &all, NULL);
    return syscall(SYS_clone, CLONE_NEWPID | CLONE_NEWNS | SIGCHLD, 0, 0, 0, 0);
}

void fork_container(bool has_init, void (*on_start)(pid_t first)) {
    setpgid(0, 0);
    pid_t first = fork_for_crun("commands", has_init);
    if (first > 0 && on_start) on_start(first);
    if (first) _exit(first < 0 ? refuse_command(strerror(errno)) : wait_passing_signals(first, true));
}

void fork_temporary_container(void) {
    pid_t child = fork_isolated();
    if (child) _exit(child < 0 ? refuse_command(strerror(errno)) : wait_passing_signals(child, false));
    if (umount2("/proc", MNT_DETACH) || mount("proc", "/proc", "proc", 0, NULL)) _exit(refuse_command(strerror(errno)));
    fork_container(true, NULL);
}
