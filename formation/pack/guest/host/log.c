/* The service's log: from its pipe, through a ring buffer, to the host.
 *
 * Rules: (1) the pipe is always read, so the service never waits for the host; (2) bytes stay in the ring until the host
 * acknowledges them, so a restarted node gets what its predecessor missed; (3) when the ring overflows, the oldest bytes are
 * dropped and the log says how many; (4) the service's bytes are never changed, and the runtime's own notes wait for a pause
 * between two lines; (5) what is undelivered at power-off is saved on the root disk and delivered after the next boot.
 *
 * A container has a second pipe for its standard error. Both go into the ring, and the positions where they alternate are kept.
 *
 * A job's output may be the input of another program. So its log has no notes, and it waits for a host that is connected.
 *
 * A node of version 0.1.0 does not ask for the log. The log then goes to the serial console, prefixed with the image name.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <unistd.h>

#include "../agent.h"

enum {
    /* The host keeps 1 to 2 MiB of a VM's log (vmm/guest/console.py). Pages that were never written cost no memory. */
    RING_SIZE = 2 * 1024 * 1024,
    /* After an overflow the ring needs free space, or every frame would start with another notice. */
    KEPT_AFTER_OVERFLOW_SIZE = RING_SIZE / 4 * 3,
    LOG_WINDOW = 256 * 1024,
    /* The ring's pages are given back after this much output. */
    RELEASE_SIZE = 128 * 1024,
    PAGE_SIZE_MAX = 4096,
    READ_SIZE = 64 * 1024,
    /* The largest pipe that a service can ask for without privileges (fs.pipe-max-size). */
    BACKLOG_SIZE_MAX = 1024 * 1024,
    /* Undelivered bytes from before this many changes of stream count as standard output. */
    CHANGE_COUNT_MAX = 4096,
    NOTES_SIZE_MAX = 1024,
    QUIET_MS = 250,
    /* The host waits 10 s beyond the service's stop timeout. */
    FLUSH_TIMEOUT_MS = 5000,
    LOG_TICK_MS = 20,
    CONSOLE_LINE_SIZE_MAX = 2048,
    IMAGE_NAME_SIZE_MAX = 64,
};

#define NOTE_PREFIX "formation: "
#define UNSENT_FILE "../disk/unsent.log"

static _Alignas(PAGE_SIZE_MAX) uint8_t ring[RING_SIZE];
/* Positions in the whole log; the ring holds the RING_SIZE bytes before `written`. */
static uint64_t written, sent;
static uint32_t unacknowledged;
static enum log_target target;
/* The positions at which the stream changes, as a ring. The log begins with standard output. */
static uint64_t changes[CHANGE_COUNT_MAX], change_count;
static int output_pipe = -1, error_pipe = -1, both_pipes = -1, console = -1;
static bool is_job;
static char notes[NOTES_SIZE_MAX];
static int64_t output_at_ms, flush_until_ms;
static char console_line[IMAGE_NAME_SIZE_MAX + CONSOLE_LINE_SIZE_MAX];
static size_t console_size, console_sent;

static bool is_line_start(uint64_t position) { return !position || ring[(position - 1) % RING_SIZE] == '\n'; }

static void select_stream(bool is_error) {
    if (change_count % 2 != is_error) changes[change_count++ % CHANGE_COUNT_MAX] = written;
}

/* The position at which the stream of the next unsent byte ends. */
static uint64_t find_stream_end(bool *is_error) {
    uint64_t end = written, count = change_count, forgotten_count = change_count - MIN(change_count, CHANGE_COUNT_MAX);
    while (count > forgotten_count && changes[(count - 1) % CHANGE_COUNT_MAX] > sent) end = changes[--count % CHANGE_COUNT_MAX];
    *is_error = count > forgotten_count && count % 2;
    return end;
}

static void append(const char *text) {
    if (*text) select_stream(false);
    while (*text) ring[written++ % RING_SIZE] = *text++;
}

static size_t append_from(int fd) {
    size_t at = written % RING_SIZE;
    ssize_t got = read(fd, ring + at, MIN(READ_SIZE, RING_SIZE - at));
    if (got <= 0) return 0;
    select_stream(fd == error_pipe);
    written += got;
    return got;
}

/* epoll reports the pipes in the order in which they were written to. */
static size_t append_from_pipes(void) {
    struct epoll_event ready[2];
    if (error_pipe < 0) return append_from(output_pipe);
    size_t size = 0;
    for (int i = 0, count = epoll_wait(both_pipes, ready, 2, 0); i < count; i++) size += append_from(ready[i].data.fd);
    return size;
}

static void watch_pipe(int fd) { epoll_ctl(both_pipes, EPOLL_CTL_ADD, fd, &(struct epoll_event){EPOLLIN, {.fd = fd}}); }

int log_open(void) {
    is_job = !access(in_home("vm/job"), F_OK);
    int unsent = open(in_home(UNSENT_FILE), O_RDONLY | O_CLOEXEC);
    if (unsent >= 0) {
        while (written < RING_SIZE && append_from(unsent)) continue;
        close(unsent);
        unlink(in_home(UNSENT_FILE));
    }
    output_pipe = open(in_home("log"), O_RDWR | O_NONBLOCK | O_CLOEXEC);
    error_pipe = open(in_home("error_log"), O_RDWR | O_NONBLOCK | O_CLOEXEC);
    if (error_pipe < 0) return output_pipe;
    both_pipes = epoll_create1(EPOLL_CLOEXEC);
    watch_pipe(output_pipe);
    watch_pipe(error_pipe);
    return both_pipes;
}

void log_read_pipe(void) {
    if (append_from_pipes()) output_at_ms = now_ms();
}

bool log_is_congested(bool is_host_here) { return is_job && is_host_here && written - sent >= LOG_WINDOW; }

static void append_notes(void) {
    if (*notes && !is_line_start(written)) append("\n");
    append(notes);
    *notes = 0;
}

static void append_notes_if_quiet(void) {
    if (is_line_start(written) && now_ms() - output_at_ms >= QUIET_MS) append_notes();
}

void log_note(const char *text) {
    if (is_job) return;
    if (strlen(notes) + strlen(text) + sizeof NOTE_PREFIX + 1 > sizeof notes) append_notes();
    size_t size = strlen(notes);
    snprintf(notes + size, sizeof notes - size, NOTE_PREFIX "%s\n", text);
    log_read_pipe();
    append_notes_if_quiet();
}

uint64_t log_settle(void) {
    for (size_t total = 0, got; total < BACKLOG_SIZE_MAX && (got = append_from_pipes());) total += got;
    append_notes();
    return written;
}

static bool is_console_drained(void) {
    int queued = 0;
    return console < 0 || (console_sent == console_size && (ioctl(console, TIOCOUTQ, &queued) || !queued));
}

bool log_has_sent(uint64_t length) { return sent >= length && (target != LOG_TO_CONSOLE || is_console_drained()); }

static void rewind_unacknowledged(void) {
    sent -= MIN(sent, unacknowledged);
    unacknowledged = 0;
}

void log_connect(enum log_target wanted) {
    rewind_unacknowledged();
    target = wanted;
}

/* Copy the next unsent bytes, preceded by a notice if some were overwritten. */
static size_t take(uint8_t *data, size_t size_max, bool stops_at_newline, bool *is_error) {
    size_t size = 0;
    if (written - sent > RING_SIZE) {
        unsigned long long dropped = written - KEPT_AFTER_OVERFLOW_SIZE - sent;
        size = snprintf((char *)data, size_max, "\n" NOTE_PREFIX "%llu bytes of output were dropped\n", dropped);
        sent += dropped;
    }
    size_t at = sent % RING_SIZE, piece = MIN(MIN(find_stream_end(is_error) - sent, RING_SIZE - at), size_max - size);
    const uint8_t *newline = stops_at_newline ? memchr(ring + at, '\n', piece) : NULL;
    if (newline) piece = newline + 1 - (ring + at);
    memcpy(data + size, ring + at, piece);
    sent += piece;
    return size + piece;
}

size_t log_take(uint8_t *data, size_t size_max, bool *is_error) {
    if (target != LOG_TO_PORT || unacknowledged >= LOG_WINDOW) return 0;
    size_t size = take(data, size_max, false, is_error);
    unacknowledged += size;
    return size;
}

void log_acknowledge(uint32_t size) {
    static uint64_t released;
    unacknowledged -= MIN(size, unacknowledged);
    if (unacknowledged || sent < written || written - released < RELEASE_SIZE) return;
    /* `is_line_start` needs the last byte. */
    uint8_t last = ring[(written - 1) % RING_SIZE];
    madvise(ring, sizeof ring, MADV_DONTNEED);
    ring[(written - 1) % RING_SIZE] = last;
    released = written;
}

static void compose_console_line(void) {
    static char *name;
    size_t size;
    if (!name && (name = read_file(home, "/image/name", &size))) name[MIN(strcspn(name, "\n"), IMAGE_NAME_SIZE_MAX - 4)] = 0;
    uint8_t text[CONSOLE_LINE_SIZE_MAX];
    bool needs_name = name && is_line_start(sent);
    size = take(text, sizeof text, true, &(bool){0});
    if (size >= strlen(NOTE_PREFIX) && !memcmp(text, NOTE_PREFIX, strlen(NOTE_PREFIX))) needs_name = false;
    console_size = needs_name ? sprintf(console_line, "[%s] ", name) : 0;
    memcpy(console_line + console_size, text, size);
    console_size += size;
    console_sent = 0;
}

/* Returns whether more output is pending for the console. */
static bool write_console(void) {
    if (console_sent == console_size && sent == written) return !is_console_drained();
    if (console < 0) console = open("/dev/console", O_WRONLY | O_NONBLOCK | O_NOCTTY | O_CLOEXEC);
    while (console_sent < console_size || sent < written) {
        if (console_sent == console_size) compose_console_line();
        ssize_t done = write(console, console_line + console_sent, console_size - console_sent);
        if (done <= 0) break;
        console_sent += done;
    }
    return true;
}

static void save_unsent(void) {
    uint8_t data[READ_SIZE];
    rewind_unacknowledged();
    if (sent == written) return;
    int fd = open(in_home(UNSENT_FILE), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    for (size_t size; (size = take(data, sizeof data, false, &(bool){0}));)
        if (write(fd, data, size) != (ssize_t)size) break;
    close(fd);
}

void log_flush(void) {
    log_settle();
    flush_until_ms = now_ms() + FLUSH_TIMEOUT_MS;
}

int log_advance(bool is_host_here) {
    if (*notes) append_notes_if_quiet();
    bool is_console_busy = target == LOG_TO_CONSOLE && is_host_here && write_console();
    if (flush_until_ms && (!is_host_here || now_ms() >= flush_until_ms || (log_has_sent(written) && !unacknowledged))) {
        flush_until_ms = 0;
        save_unsent();
        write_text(in_home("flushed"), "");
    }
    if (is_console_busy || flush_until_ms) return LOG_TICK_MS;
    return *notes && is_line_start(written) ? QUIET_MS : -1;
}
