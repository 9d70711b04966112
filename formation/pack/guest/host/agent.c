/* The guest agent: runs programs for the host, many at a time, over one port.
 *
 * It is one poll loop with static buffers and no threads. The port carries frames in both directions; the frame table and the
 * host side are in formation/vmm/guest/agent_wire.py. Each program has an input window and an output window, so a slow program
 * or a slow reader blocks no other program.
 *
 * Rules: (1) HELLO always starts a new host connection: the previous one's programs are killed, and its truncated frame is
 * dropped (each frame ends with a byte that the padding before HELLO does not contain); (2) only one frame is sent at a time,
 * built from the current state when the port is writable, so nothing is queued; (3) when the host closes a program or
 * disconnects, the program's whole session gets SIGHUP, then SIGKILL; a process that started its own session keeps running;
 * (4) this process blocks only in poll.
 *
 * `programs.c` starts and ends the programs. `log.c` buffers the service's log, which this process reads and sends.
 *
 * Usage: `agent HOME [WORD [PORT]]`. HOME is the runtime's directory. WORD is an initial message for the host. PORT is a
 * connected or listening descriptor to use instead of the VM's port. On a shutdown request, the agent's parent gets SIGTERM.
 *
 * If the VM has no virtio-serial port, the agent listens on vsock, and each new connection replaces the previous one.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "../agent.h"
#include "programs.h"

enum { HELLO = 1, AWAKE, WORD, SHUTDOWN, START, DATA, ERROR_DATA, END, SIZE, SIGNAL, CREDIT, CLOSE, EXIT };

enum {
    HEAD_SIZE = 4,
    PAYLOAD_SIZE_MAX = 16 * 1024,
    FRAME_SIZE_MAX = HEAD_SIZE + PAYLOAD_SIZE_MAX + 1,
    FRAME_END = '\n',
    NONCE_SIZE = 16,
    WORD_SIZE_MAX = 256,
    /* Frames with this index concern the guest as a whole: its log, its clock. */
    GUEST_INDEX = 255,
    /* The port, `words`, the listener, the log's pipe and the reapers' reports. */
    FIXED_POLL_COUNT = 5,
};

/* A host that accepts the log and problem reports ends its HELLO with this. */
#define WANTS_LOG "\nlog"

static int port = -1, words = -1, listener = -1, log_pipe = -1;
static pid_t init;
static bool is_host_here, is_greeted, owes_hello, owes_awake = true, owes_state, is_ready;
static uint8_t nonce[NONCE_SIZE];
/* False if the port was passed as an argument: the agent then runs outside a VM, or for a container. */
static bool is_in_guest, is_for_container;
static bool wants_log, owes_problem;
static char word[WORD_SIZE_MAX], problem[WORD_SIZE_MAX] = "problem ";
/* The log's length when `word` was reported. A host may end the guest on `failed`, so it gets that much of the log first. */
static uint64_t word_after;
/* The `exited` message, and the log's length at that time. Each host connection gets both. */
static char exited[WORD_SIZE_MAX];
static uint64_t exited_after;
static bool owes_exit;
static uint8_t received[2 * FRAME_SIZE_MAX];
static size_t received_size;
static uint8_t frame[FRAME_SIZE_MAX];
static size_t frame_size, frame_sent;
static unsigned turn;

/* ---- from the host */

static uint32_t read_count(const uint8_t *data) { return (uint32_t)data[0] << 24 | data[1] << 16 | data[2] << 8 | data[3]; }

static void greet(const uint8_t *data, size_t size) {
    size_t mark_size = strlen(WANTS_LOG);
    wants_log = owes_problem = size >= NONCE_SIZE + mark_size && !memcmp(data + size - mark_size, WANTS_LOG, mark_size);
    log_connect(wants_log ? LOG_TO_PORT : is_in_guest ? LOG_TO_CONSOLE : LOG_UNDECIDED);
    forget_all();
    memcpy(nonce, data, NONCE_SIZE);
    frame_size = frame_sent = 0;
    is_greeted = owes_hello = owes_state = true;
    owes_awake = false;
    owes_exit = wants_log && *exited;
}

static void take_frame(uint8_t kind, uint8_t index, uint8_t *data, size_t size) {
    if (kind == HELLO && size >= NONCE_SIZE) greet(data, size);
    if (kind == SHUTDOWN) kill(init, SIGTERM);
    if (is_greeted && index == GUEST_INDEX && kind == CREDIT && size == 4) log_acknowledge(read_count(data));
    if (is_greeted && index == GUEST_INDEX && kind == DATA && is_in_guest) refresh_guest(data, size);
    if (!is_greeted || index >= PROGRAM_COUNT_MAX) return;
    struct program *program = programs + index;
    if (kind == START && !program->pid) start_program(program, data, size);
    if (!program->pid || program->is_let_go) return;
    if (kind == DATA) take_input(program, data, size);
    if (kind == END) program->ends_input = true;
    if (kind == CREDIT && size == 4) program->credit += read_count(data);
    if (kind == CLOSE) let_go(program);
    if (kind == SIGNAL && size == 1 && !program->is_reaped) {
        pid_t group = program->is_tty ? tcgetpgrp(program->out) : program->pid;
        if (group > 1) kill(-group, data[0]);
    }
    if (kind == SIZE && size == 4 && program->is_tty) {
        struct winsize window = {.ws_row = data[0] << 8 | data[1], .ws_col = data[2] << 8 | data[3]};
        ioctl(program->out, TIOCSWINSZ, &window);
    }
    if (kind == DATA || kind == END) write_input(program);
}

static void take_frames(void) {
    size_t at = 0;
    while (at < received_size) {
        uint8_t *head = received + at;
        if (!head[0]) {
            at++;
            continue;
        }
        if (received_size - at < HEAD_SIZE) break;
        size_t size = head[2] << 8 | head[3];
        /* Invalid length: skip this byte and search for the next frame. */
        if (size > PAYLOAD_SIZE_MAX) {
            at++;
            continue;
        }
        if (received_size - at < HEAD_SIZE + size + 1) break;
        uint8_t *end = head + HEAD_SIZE + size;
        if (*end == FRAME_END) take_frame(head[0], head[1], head + HEAD_SIZE, size);
        at += HEAD_SIZE + size + 1;
    }
    memmove(received, received + at, received_size -= at);
}

static void read_port(void) {
    /* The port returns one page per read. Read all that is available, because a loop iteration costs as much as a page. */
    for (ssize_t size; (size = read(port, received + received_size, sizeof received - received_size)) > 0;) {
        received_size += size;
        if (received_size == sizeof received) break;
    }
    take_frames();
}

static bool starts_with(const char *text, const char *start) { return !strncmp(text, start, strlen(start)); }

static void take_word(const char *line) {
    if (!strcmp(line, "ready")) {
        is_ready = owes_state = true;
        request_backlog_scan();
    } else if (!strcmp(line, "flush")) {
        log_flush();
    } else if (starts_with(line, "note ")) {
        log_note(line + strlen("note "));
    } else if (starts_with(line, "exited ")) {
        strcpy(exited, line);
        exited_after = log_settle();
        owes_exit = wants_log;
    } else if (!strcmp(line, BLOCKED_FILE)) {
        owes_problem = wants_log;
    } else if (starts_with(line, "problem ")) {
        /* A slow service may have opened its port. */
        request_backlog_scan();
        strcpy(problem, line);
        owes_problem = wants_log;
    } else {
        strcpy(word, line);
        bool follows_log = starts_with(line, "failed") || starts_with(line, "stopped ");
        word_after = follows_log && (is_in_guest || is_for_container) ? log_settle() : 0;
    }
}

/* Read the supervisor's messages, one per line. */
static void read_words(void) {
    static char line[WORD_SIZE_MAX];
    static size_t size;
    char data[512];
    ssize_t got = read(words, data, sizeof data);
    for (ssize_t i = 0; i < got; i++) {
        if (data[i] != '\n') {
            if (size < sizeof line - 1) line[size++] = data[i];
            continue;
        }
        line[size] = 0;
        size = 0;
        take_word(line);
    }
}

/* ---- to the host */

static void make_frame(uint8_t kind, uint8_t index, const void *data, size_t size) {
    if (data) memcpy(frame + HEAD_SIZE, data, size);
    frame[0] = kind;
    frame[1] = index;
    frame[2] = size >> 8;
    frame[3] = size;
    frame[HEAD_SIZE + size] = FRAME_END;
    frame_size = HEAD_SIZE + size + 1;
    frame_sent = 0;
}

/* The supervisor's problem comes first, because the host classifies a report by its beginning. */
static void make_problem_frame(void) {
    char text[2 * WORD_SIZE_MAX], *block = read_file(in_home(BLOCKED_FILE), "", &(size_t){0});
    bool has_both = block && *block && strcmp(problem, "problem ");
    snprintf(text, sizeof text, "%s%s%.200s", problem, has_both ? "; " : "", block ? block : "");
    free(block);
    make_frame(WORD, 0, text, strlen(text));
}

static bool make_output(struct program *program, int *fd, uint8_t kind, uint32_t *left) {
    /* Avoid the system call unless poll has reported the descriptor as readable. */
    bool *has_more = &program->has_more[kind == ERROR_DATA];
    if (*fd < 0 || !program->credit || !(*has_more || program->is_reaped)) return false;
    size_t size = program->credit < PAYLOAD_SIZE_MAX ? program->credit : PAYLOAD_SIZE_MAX;
    if (program->is_reaped && size > *left) size = *left;
    ssize_t got = size ? read(*fd, frame + HEAD_SIZE, size) : 0;
    if (got > 0) {
        program->credit -= got;
        if (program->is_reaped) *left -= got;
        make_frame(kind, program - programs, NULL, got);
        return true;
    }
    *has_more = false;
    /* Close at end of file, or once an exited program's output is drained, even if another process holds the pipe open. */
    if (got == 0 || errno != EAGAIN || program->is_reaped) shut(fd);
    return false;
}

static bool make_program_frame(struct program *program) {
    uint8_t index = program - programs, status = program->status;
    uint32_t taken = program->taken;
    if (!program->pid) return false;
    if (taken >= INPUT_WINDOW / 4 || (taken && !program->count)) {
        program->taken = 0;
        make_frame(CREDIT, index, (uint8_t[]){taken >> 24, taken >> 16, taken >> 8, taken}, 4);
        return true;
    }
    if (make_output(program, &program->err, ERROR_DATA, &program->left[1])) return true;
    if (make_output(program, &program->out, DATA, &program->left[0])) return true;
    if (!program->is_reaped || program->out >= 0 || program->err >= 0 || program->kill_at_ms) return false;
    shut(&program->in);
    program->pid = 0;
    make_frame(EXIT, index, &status, 1);
    return true;
}

static bool make_log_frame(void) {
    bool is_error;
    size_t size = log_take(frame + HEAD_SIZE, PAYLOAD_SIZE_MAX, &is_error);
    if (size) make_frame(is_error ? ERROR_DATA : DATA, GUEST_INDEX, NULL, size);
    return size;
}

/* Build the next frame, if there is anything to send. */
static void compose(void) {
    if (owes_awake) {
        owes_awake = false;
        make_frame(AWAKE, 0, NULL, 0);
    } else if (owes_hello) {
        owes_hello = false;
        make_frame(HELLO, 0, nonce, NONCE_SIZE);
    } else if (!is_greeted) {
        return;
    } else if (owes_problem) {
        owes_problem = false;
        make_problem_frame();
    } else if (owes_state) {
        owes_state = false;
        make_frame(WORD, 0, is_ready ? "ready" : "starting", is_ready ? 5 : 8);
    } else if (owes_exit && log_has_sent(exited_after)) {
        owes_exit = false;
        make_frame(WORD, 0, exited, strlen(exited));
    } else if (*word && (!word_after || log_has_sent(word_after))) {
        make_frame(WORD, 0, word, strlen(word));
        *word = 0;
    } else {
        /* The log takes turns with the programs. */
        for (unsigned i = 0; i <= slot_count; i++) {
            unsigned index = turn++ % (slot_count + 1);
            if (index == slot_count ? make_log_frame() : make_program_frame(programs + index)) return;
        }
    }
}

static void write_port(void) {
    while (is_host_here) {
        if (frame_sent == frame_size) {
            frame_size = frame_sent = 0;
            compose();
            if (!frame_size) return;
        }
        ssize_t done = write(port, frame + frame_sent, frame_size - frame_sent);
        if (done <= 0) return;
        frame_sent += done;
    }
}

/* ---- the loop */

/* The shorter of two timeouts, where -1 is none. */
static int sooner(int one_ms, int other_ms) { return one_ms < 0 || (other_ms >= 0 && other_ms < one_ms) ? other_ms : one_ms; }

static void serve(void) {
    struct pollfd polls[FIXED_POLL_COUNT + 3 * PROGRAM_COUNT_MAX];
    struct program *polled[PROGRAM_COUNT_MAX];
    sigset_t unblocked;
    sigprocmask(SIG_SETMASK, NULL, &unblocked);
    sigdelset(&unblocked, SIGCHLD);
    for (;;) {
        reap();
        /* A container ends as soon as its log is flushed, so its last message goes first. */
        if (starts_with(word, "stopped ")) write_port();
        int wait_ms = sooner(see_to_the_dying(), log_advance(is_host_here));
        /* Before the host learns that the service is ready. */
        if (is_in_guest || is_for_container) wait_ms = sooner(wait_ms, keep_backlogs());
        write_port();
        bool has_room = frame_sent == frame_size;
        unsigned count = FIXED_POLL_COUNT;
        polls[0] = (struct pollfd){port, POLLIN | POLLRDHUP | (has_room ? 0 : POLLOUT), 0};
        polls[1] = (struct pollfd){words, POLLIN, 0};
        polls[2] = (struct pollfd){listener, POLLIN, 0};
        polls[3] = (struct pollfd){log_is_congested(is_host_here) ? -1 : log_pipe, POLLIN, 0};
        polls[4] = (struct pollfd){reports[0], POLLIN, 0};
        for (struct program *program = programs; program < programs + slot_count; program++) {
            if (!program->pid) continue;
            polled[(count - FIXED_POLL_COUNT) / 3] = program;
            bool may_write = has_room && program->credit && !program->is_reaped;
            polls[count++] = (struct pollfd){program->count || program->ends_input ? program->in : -1, POLLOUT, 0};
            polls[count++] = (struct pollfd){may_write ? program->out : -1, POLLIN, 0};
            polls[count++] = (struct pollfd){may_write ? program->err : -1, POLLIN, 0};
        }
        if (!is_host_here) {
            /* While the host is disconnected, poll would always return at once for the port. */
            polls[0].fd = -1;
            if (listener < 0) wait_ms = TICK_MS;
        }
        struct timespec wait = {wait_ms / 1000, wait_ms % 1000 * 1000000};
        if (ppoll(polls, count, wait_ms < 0 ? NULL : &wait, &unblocked) < 0) continue;
        for (unsigned i = FIXED_POLL_COUNT; i < count; i += 3) {
            struct program *program = polled[(i - FIXED_POLL_COUNT) / 3];
            program->has_more[0] |= polls[i + 1].revents != 0;
            program->has_more[1] |= polls[i + 2].revents != 0;
        }
        if (polls[4].revents) read_reports();
        int host = polls[2].revents ? accept_vsock(listener) : -1;
        if (host >= 0) shut(&port), port = host, received_size = 0;
        struct pollfd now = polls[0];
        if (now.fd != port) {
            now.fd = port;
            poll(&now, 1, 0);
        }
        bool is_away = port < 0 || now.revents & (POLLHUP | POLLRDHUP);
        if (is_host_here && is_away)
            for (struct program *program = programs; program < programs + slot_count; program++) let_go(program);
        is_host_here = !is_away;
        if (now.revents & POLLIN) read_port();
        if (polls[3].revents & POLLIN) log_read_pipe();
        if (polls[1].revents & POLLIN) read_words();
        for (struct program *program = programs; program < programs + slot_count; program++)
            if (program->pid && !program->is_let_go) write_input(program);
    }
}

int serve_host(int count, char **arguments) {
    /* Without the agent, the host can neither shut the guest down cleanly nor inspect it. */
    set_oom_score("-1000");
    init = getppid();
    /* At shutdown PID 1 sends SIGTERM to all processes, but needs the agent until power-off. */
    signal(SIGTERM, SIG_IGN);
    while (fork() > 0) {
        wait(NULL);
        usleep(TICK_MS * 1000);
    }
    home = arguments[1];
    if (count > 2) snprintf(word, sizeof word, "%s", arguments[2]);
    is_in_guest = count <= 3;
    is_for_container = is_sub_guest();
    words = open(in_home("words"), O_RDWR | O_NONBLOCK | O_CLOEXEC);
    log_pipe = log_open();
    is_ready = !access(in_home("ready"), F_OK);
    signal(SIGPIPE, SIG_IGN);
    watch_programs();
    int given = count > 3 ? atoi(arguments[3]) : -1, listens = 0;
    getsockopt(given, SOL_SOCKET, SO_ACCEPTCONN, &listens, &(socklen_t){sizeof listens});
    fcntl(given, F_SETFL, O_NONBLOCK);
    *(listens ? &listener : &port) = given;
    while (port < 0 && listener < 0 && (port = open_port()) < 0 && (listener = open_vsock()) < 0) usleep(TICK_MS * 100);
    serve();
    return 1;
}
