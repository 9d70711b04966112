/* Starts the host's programs, feeds their input, and ends their sessions. `begin.c` sets up their user and environment. */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../agent.h"
#include "programs.h"

enum {
    /* A pipe's capacity, and so the most output that an exited program can leave behind. */
    PIPE_SIZE = 64 * 1024,
    /* Time to handle SIGHUP: an editor writes its swap file, a shell its history. */
    HANG_UP_GRACE_MS = 2000,
    /* The longest that the agent blocks for a new program's session, in a guest that is short of CPU or memory. */
    SESSION_TIMEOUT_MS = 1000,
    /* A pass over /proc misses the children that are forked meanwhile. A killed process forks no more. */
    KILL_PASS_COUNT_MAX = 4,
    START_HEAD_SIZE = 7,
    /* The user, the working directory and the program's name. */
    START_STRING_COUNT_MIN = 3,
    NO_PROCESS = INT32_MAX,
};

struct program programs[PROGRAM_COUNT_MAX];
unsigned slot_count;
int reports[2] = {-1, -1};

/* ---- running programs */

/* Signal every process of a session, even if its leader has exited. Returns whether there was any. */
static bool signal_session(pid_t session, int number) {
    bool found = false;
    DIR *folder = opendir("/proc");
    for (struct dirent *entry; folder && (entry = readdir(folder));) {
        char path[32], text[512];
        pid_t pid = atoi(entry->d_name);
        /* An app VM has hundreds of processes, and ends the sessions of all its tunnels at once. */
        if (pid <= 1 || getsid(pid) != session) continue;
        snprintf(path, sizeof path, "/proc/%d/stat", pid);
        int fd = open(path, O_RDONLY | O_CLOEXEC);
        ssize_t size = fd < 0 ? -1 : read(fd, text, sizeof text - 1);
        shut(&fd);
        if (size <= 0) continue;
        text[size] = 0;
        /* A process name may contain spaces and parentheses, so parse from the last ')'. */
        char *rest = strrchr(text, ')'), state;
        int parent, group, owner;
        if (!rest || sscanf(rest + 1, " %c %d %d %d", &state, &parent, &group, &owner) != 4) continue;
        if (owner != session || state == 'Z') continue;
        found = true;
        if (number) kill(pid, number);
    }
    if (folder) closedir(folder);
    return found;
}

void let_go(struct program *program) {
    if (!program->pid || program->is_let_go) return;
    program->is_let_go = true;
    shut(&program->in);
    shut(&program->out);
    shut(&program->err);
    signal_session(program->pid, SIGHUP);
    signal_session(program->pid, SIGCONT);
    program->kill_at_ms = now_ms() + HANG_UP_GRACE_MS;
}

void forget_all(void) {
    for (struct program *program = programs; program < programs + slot_count; program++) {
        if (!program->pid) continue;
        for (int pass = 0; pass < KILL_PASS_COUNT_MAX; pass++)
            if (!signal_session(program->pid, SIGKILL)) break;
        shut(&program->in);
        shut(&program->out);
        shut(&program->err);
        program->pid = 0;
    }
}

static volatile sig_atomic_t has_lost_child;

static void note_child(int number) {
    (void)number;
    has_lost_child = true;
}

static struct program *running_as(pid_t child) {
    for (struct program *program = programs; program < programs + slot_count; program++)
        if (program->pid && program->child == child && !program->is_reaped) return program;
    return NULL;
}

static void note_end(struct program *program, int status) {
    if (!program) return;
    program->is_reaped = true;
    program->status = exit_status_of(status);
    program->left[0] = program->left[1] = PIPE_SIZE;
}

void read_reports(void) {
    for (struct reaper_report news; read(reports[0], &news, sizeof news) == sizeof news;) {
        struct program *program = running_as(news.reaper);
        if (!news.program) note_end(program, news.status);
        else if (program) program->pid = news.program;
    }
}

void reap(void) {
    int status;
    if (!has_lost_child) return;
    has_lost_child = false;
    for (pid_t pid; (pid = waitpid(-1, &status, WNOHANG)) > 0;) {
        /* A reaper's own status counts only if it could not report, as when the service has ended. */
        read_reports();
        note_end(running_as(pid), status);
    }
}

/* ---- starting a program */

static int open_terminal(struct program *program, const uint8_t *data) {
    int master = posix_openpt(O_RDWR | O_NOCTTY | O_CLOEXEC), zero = 0;
    struct winsize size = {.ws_row = data[1] << 8 | data[2], .ws_col = data[3] << 8 | data[4]};
    if (master < 0) return -1;
    int slave = ioctl(master, TIOCSPTLCK, &zero) ? -1 : ioctl(master, TIOCGPTPEER, O_RDWR | O_NOCTTY | O_CLOEXEC);
    ioctl(master, TIOCSWINSZ, &size);
    program->out = master;
    program->in = fcntl(master, F_DUPFD_CLOEXEC, 0);
    return slave;
}

/* Open a loopback TCP connection for an inetd-style server, which asks its socket for the peer address. */
static int open_socket(struct program *program) {
    struct sockaddr_in place = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)}, ours = {0}, seen = {0};
    socklen_t size = sizeof place;
    int listener = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0), outer = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    int inner = -1;
    if (!bind(listener, (struct sockaddr *)&place, size) && !listen(listener, 1)
        && !getsockname(listener, (struct sockaddr *)&place, &size) && !connect(outer, (struct sockaddr *)&place, size)
        && !getsockname(outer, (struct sockaddr *)&ours, &size))
        inner = accept4(listener, (struct sockaddr *)&seen, &size, SOCK_CLOEXEC);
    /* Another process in the guest connected first. */
    if (inner >= 0 && seen.sin_port != ours.sin_port) shut(&inner);
    shut(&listener);
    program->out = outer;
    program->in = fcntl(outer, F_DUPFD_CLOEXEC, 0);
    return inner;
}

static void open_pipe(int *reader, int *writer) {
    int ends[2] = {-1, -1};
    if (pipe2(ends, O_CLOEXEC)) return;
    *reader = ends[0], *writer = ends[1];
}

/* The runtime's own programs (copying, SSH, disks) work on the whole guest, and must survive a restart of the service. */
static bool is_runtime_tool(const char *payload) {
    const char *user = payload + START_HEAD_SIZE, *folder = user + strlen(user) + 1, *name = folder + strlen(folder) + 1;
    return !strncmp(name, RUNTIME "/", strlen(RUNTIME "/"));
}

/* Signals go to a program's session, and are lost until it has one. The program closes its copy of this pipe then. */
static void wait_for_session(int ends[2]) {
    struct pollfd reader = {.fd = ends[0], .events = POLLIN};
    int64_t until_ms = now_ms() + SESSION_TIMEOUT_MS;
    shut(&ends[1]);
    while (ends[0] >= 0 && poll(&reader, 1, TICK_MS) <= 0 && now_ms() < until_ms) continue;
    shut(&ends[0]);
    read_reports();
}

void start_program(struct program *program, uint8_t *data, size_t size) {
    int inner[3] = {-1, -1, -1}, session[2] = {-1, -1};
    memset(program, 0, offsetof(struct program, input));
    if (!program->input) program->input = malloc(INPUT_WINDOW);
    if (program >= programs + slot_count) slot_count = program - programs + 1;
    program->in = program->out = program->err = -1;
    program->is_tty = size && data[0] & 1;
    program->credit = OUTPUT_WINDOW;
    size_t string_count = 0;
    for (size_t at = START_HEAD_SIZE; at < size; at++) string_count += !data[at];
    /* A valid payload ends with a NUL and includes the program's name. */
    bool is_whole = string_count >= START_STRING_COUNT_MIN && !data[size - 1] && (data[5] | data[6]);
    if (is_whole && program->is_tty) {
        inner[0] = inner[1] = inner[2] = open_terminal(program, data);
    } else if (is_whole && data[0] & 2) {
        inner[0] = inner[1] = open_socket(program);
        open_pipe(&program->err, &inner[2]);
    } else if (is_whole) {
        open_pipe(&inner[0], &program->in);
        open_pipe(&program->out, &inner[1]);
        open_pipe(&program->err, &inner[2]);
    }
    for (int i = 0; i < 3; i++) fcntl((int[]){program->in, program->out, program->err}[i], F_SETFL, O_NONBLOCK);
    open_pipe(&session[0], &session[1]);
    if (!program->input || inner[0] < 0 || inner[1] < 0 || inner[2] < 0) program->pid = -1;
    else program->pid = program->child = is_runtime_tool((char *)data) ? fork() : fork_beside_service(reports[1]);
    if (!program->pid) {
        reset_signals();
        set_oom_score("0");
        setsid();
        for (int fd = 0; fd < 3; fd++) dup2(inner[fd], fd);
        if (program->is_tty) ioctl(0, TIOCSCTTY, 0);
        shut(&session[1]);
        begin_program((char *)data, size);
    }
    if (program->pid < 0) {
        /* Out of memory or processes: report a program that exited at once. */
        program->pid = NO_PROCESS;
        program->is_reaped = true;
        program->status = 125;
    }
    if (inner[1] != inner[0]) shut(&inner[1]);
    if (inner[2] != inner[0]) shut(&inner[2]);
    shut(&inner[0]);
    wait_for_session(session);
}

/* ---- input */

void take_input(struct program *program, const uint8_t *data, size_t size) {
    if (!program->input) return;
    /* Pages that are never written cost no memory. */
    if (!program->count) program->start = 0;
    /* Drop input that exceeds the window. */
    if (size > INPUT_WINDOW - program->count) size = INPUT_WINDOW - program->count;
    for (size_t done = 0; done < size;) {
        size_t place = (program->start + program->count) % INPUT_WINDOW, piece = INPUT_WINDOW - place;
        if (piece > size - done) piece = size - done;
        memcpy(program->input + place, data + done, piece);
        program->count += piece;
        done += piece;
    }
}

void write_input(struct program *program) {
    while (program->count) {
        size_t piece = INPUT_WINDOW - program->start;
        if (piece > program->count) piece = program->count;
        ssize_t done = program->in < 0 ? (ssize_t)piece : write(program->in, program->input + program->start, piece);
        if (done < 0 && errno == EAGAIN) return;
        /* The program closed its input. Discard the rest, so that the sender does not block forever. */
        if (done < 0) shut(&program->in), done = piece;
        program->start = (program->start + done) % INPUT_WINDOW;
        program->count -= done;
        program->taken += done;
    }
    if (program->ends_input && program->in >= 0) {
        /* On a terminal, end of input is Ctrl-D. */
        if (program->is_tty && write(program->in, "\4", 1) < 0 && errno == EAGAIN) return;
        /* On a socket, close only the sending direction, so that output can still be read. */
        shutdown(program->in, SHUT_WR);
        shut(&program->in);
    }
}

/* ---- upkeep */

int see_to_the_dying(void) {
    int wait_ms = -1;
    for (struct program *program = programs; program < programs + slot_count; program++) {
        if (!program->pid || !program->kill_at_ms) continue;
        bool is_late = now_ms() >= program->kill_at_ms;
        if (!signal_session(program->pid, is_late ? SIGKILL : 0) && program->is_reaped) program->kill_at_ms = 0;
        wait_ms = TICK_MS;
    }
    return wait_ms;
}

void watch_programs(void) {
    sigset_t child;
    open_pipe(&reports[0], &reports[1]);
    fcntl(reports[0], F_SETFL, O_NONBLOCK);
    sigaction(SIGCHLD, &(struct sigaction){.sa_handler = note_child}, NULL);
    sigemptyset(&child);
    sigaddset(&child, SIGCHLD);
    sigprocmask(SIG_BLOCK, &child, NULL);
}
