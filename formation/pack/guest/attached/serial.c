/* A container's serial devices. Each is a character device that a process of the sub-guest serves through CUSE.
 *
 * A pseudo-terminal would not do, because it has no modem lines and no parity. The line discipline is that of the host's port.
 * Records of one size pass through two named pipes, so the device stays open while the node restarts, and no record is ever split.
 * formation/vmm/containers/attached/serial_wire.py lists them.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/param.h>
#include <sys/prctl.h>
#include <sys/uio.h>
#include <termios.h>
#include <unistd.h>

#include "attached.h"
#include "cuse.h"

enum {
    /* As in formation/pack/guest/container/attached.py. */
    DEVICE_MAJOR = 188,
    /* Programs open a port once or twice, with one thread for each direction. */
    FILE_COUNT_MAX = 32,
    WAITING_COUNT_MAX = 16,
    /* As much as a terminal holds. */
    INPUT_SIZE_MAX = 4096,
    MS_PER_VTIME = 100,
    OUTPUT_LINES = TIOCM_DTR | TIOCM_RTS,
    /* The kernel's `struct termios` is `struct settings` without the speeds. */
    OLD_SETTINGS_SIZE = 36,
    SERIAL_INFO_SIZE = 64,
};
#define GET_SETTINGS 0x802C542A
#define SET_SETTINGS 0x402C542B

enum kind { DATA = 1, SETTINGS, LINES, BREAK, HELLO };
enum { BREAK_OFF, BREAK_ON, BREAK_PULSE };

struct record {
    uint8_t kind, size;
    char data[62];
};

/* The kernel's `struct termios2`. */
static struct settings {
    uint32_t input_flags, output_flags, control_flags, local_flags;
    uint8_t discipline, characters[19];
    uint32_t input_speed, output_speed;
} settings = {.control_flags = B9600 | CS8 | CREAD | CLOCAL, .characters[VMIN] = 1, .input_speed = 9600, .output_speed = 9600};

/* The requests that have no response yet, oldest first. */
static struct waiting {
    struct cuse_request request;
    int64_t since_ms;
    uint32_t written_size;
} *waiting;

static struct { bool is_open; uint64_t poll_handle; } files[FILE_COUNT_MAX];
static int cuse, to_host, from_host, waiting_count, open_count, lines = OUTPUT_LINES;
static char input[INPUT_SIZE_MAX];
static uint32_t input_size;
static int64_t input_at_ms;
/* `was_full`: someone waits for space in the pipe to the host. */
static bool must_repeat_state, was_full;

static int open_pipe(const char *minor, const char *end, int flags) {
    return open(formatted("%s/serial/%s.%s", home, minor, end), O_RDWR | flags);
}

/* Returns true, which the handlers return for a request that is finished. */
static bool respond(uint64_t id, int error, const void *data, size_t size) {
    struct cuse_response head = {sizeof head + size, error, id};
    writev(cuse, (struct iovec[]){{&head, sizeof head}, {(void *)data, size}}, 2);
    return true;
}

static bool can_send(void) {
    bool has_space = poll(&(struct pollfd){to_host, POLLOUT, 0}, 1, 0) > 0;
    was_full |= !has_space;
    return has_space;
}

static bool send_record(enum kind kind, const void *data, size_t size) {
    struct record record = {.kind = kind, .size = size};
    memcpy(record.data, data, size);
    return can_send() && write(to_host, &record, sizeof record) > 0;
}

/* ---- reads and writes */

/* When a read returns with fewer bytes than VMIN, by the rules of termios(3); 0: never. */
static int64_t deadline_ms(const struct waiting *each) {
    int time_ms = settings.characters[VTIME] * MS_PER_VTIME;
    if (each->request.operation != CUSE_READ || settings.local_flags & ICANON) return 0;
    if (!settings.characters[VMIN]) return each->since_ms + time_ms;
    return time_ms && input_size ? input_at_ms + time_ms : 0;
}

static bool try_read(const struct waiting *each) {
    const struct cuse_request *request = &each->request;
    bool is_canonical = settings.local_flags & ICANON, may_wait = !(request->transfer.flags & O_NONBLOCK);
    uint32_t enough = may_wait && !is_canonical ? MAX(1, MIN(settings.characters[VMIN], request->transfer.size)) : 1;
    uint32_t size = MIN(input_size, request->transfer.size);
    if (size < enough && !(deadline_ms(each) && now_ms() >= deadline_ms(each))) return !may_wait && respond(request->id, -EAGAIN, NULL, 0);
    const char *line_end = is_canonical ? memchr(input, '\n', size) : NULL;
    if (line_end) size = line_end + 1 - input;
    /* After a full transfer, the kernel would wait for a further one. */
    size = MIN(size, TRANSFER_SIZE_MAX - 1);
    respond(request->id, 0, input, size);
    memmove(input, input + size, input_size -= size);
    return true;
}

/* Report what has been written so far, or else the error. */
static bool cut_short(const struct waiting *each, int error) {
    if (!each->written_size) return respond(each->request.id, -error, NULL, 0);
    return respond(each->request.id, 0, (uint32_t[]){each->written_size, 0}, 2 * sizeof(uint32_t));
}

static bool try_write(struct waiting *each) {
    const struct cuse_request *request = &each->request;
    while (each->written_size < request->transfer.size) {
        size_t size = MIN(request->transfer.size - each->written_size, sizeof (struct record){0}.data);
        if (!send_record(DATA, request->transfer.data + each->written_size, size)) break;
        each->written_size += size;
    }
    return (each->written_size == request->transfer.size || request->transfer.flags & O_NONBLOCK) && cut_short(each, EAGAIN);
}

/* ---- ioctl */

/* Have the kernel repeat a request with the memory that its argument points to. */
static bool ask_for_argument(const struct cuse_request *request, size_t size, bool is_output) {
    struct cuse_control_result result = {.flags = IOCTL_RETRY, !is_output, is_output, .wanted = {request->control.argument, size}};
    return respond(request->id, 0, &result, offsetof(struct cuse_control_result, data) + sizeof result.wanted);
}

static bool give(const struct cuse_request *request, const void *data, size_t size) {
    struct cuse_control_result result = {0};
    if (request->control.out_size < size) return ask_for_argument(request, size, true);
    memcpy(result.data, data, size);
    return respond(request->id, 0, &result, offsetof(struct cuse_control_result, data) + size);
}

static bool confirm(const struct cuse_request *request) { return give(request, "", 0); }

static uint32_t speed_of(uint32_t control_flags) {
    static const uint32_t LOW[] = {0, 50, 75, 110, 134, 150, 200, 300, 600, 1200, 1800, 2400, 4800, 9600, 19200, 38400};
    static const uint32_t HIGH[] = {57600,   115200,  230400,  460800,  500000,  576000,  921600, 1000000,
                                    1152000, 1500000, 2000000, 2500000, 3000000, 3500000, 4000000};
    uint32_t code = control_flags & CBAUD;
    return code < CBAUDEX ? LOW[code] : code > CBAUDEX ? HIGH[code - B57600] : settings.output_speed;
}

static bool set_settings(const struct cuse_request *request, size_t size, bool discards_input) {
    if (request->control.in_size < size) return ask_for_argument(request, size, false);
    memcpy(&settings, request->control.data, size);
    settings.input_speed = settings.output_speed = speed_of(settings.control_flags);
    if (discards_input) input_size = 0;
    return send_record(SETTINGS, &settings, sizeof settings) && confirm(request);
}

static bool set_lines(const struct cuse_request *request) {
    int given, command = request->control.command;
    if (request->control.in_size < sizeof given) return ask_for_argument(request, sizeof given, false);
    memcpy(&given, request->control.data, sizeof given);
    int wanted = command == TIOCMBIS ? lines | given : command == TIOCMBIC ? lines & ~given : given;
    lines = (lines & ~OUTPUT_LINES) | (wanted & OUTPUT_LINES);
    return send_record(LINES, &lines, sizeof lines) && confirm(request);
}

static bool set_break(const struct cuse_request *request, uint8_t state) { return send_record(BREAK, &state, 1) && confirm(request); }

/* The host sends all output before it changes anything, so nothing here needs to wait for that. */
static bool try_control(const struct cuse_request *request) {
    uint32_t command = request->control.command;
    switch (command) {
    case TCGETS: return give(request, &settings, OLD_SETTINGS_SIZE);
    case GET_SETTINGS: return give(request, &settings, sizeof settings);
    case TCSETS ... TCSETSF: return set_settings(request, OLD_SETTINGS_SIZE, command == TCSETSF);
    case SET_SETTINGS ... SET_SETTINGS + 2: return set_settings(request, sizeof settings, command == SET_SETTINGS + 2);
    case TIOCMGET: return give(request, &lines, sizeof lines);
    case TIOCMSET: case TIOCMBIS: case TIOCMBIC: return set_lines(request);
    case TIOCSBRK: return set_break(request, BREAK_ON);
    case TIOCCBRK: return set_break(request, BREAK_OFF);
    case TCSBRKP: return set_break(request, BREAK_PULSE);
    case TCSBRK: return request->control.argument ? confirm(request) : set_break(request, BREAK_PULSE);
    case FIONREAD: return give(request, &input_size, sizeof input_size);
    case TIOCOUTQ: return give(request, &(int){0}, sizeof(int));
    case TIOCGWINSZ: return give(request, &(struct winsize){0}, sizeof(struct winsize));
    case TIOCGSERIAL: return give(request, (char[SERIAL_INFO_SIZE]){0}, SERIAL_INFO_SIZE);
    case TCFLSH:
        if (request->control.argument != TCOFLUSH) input_size = 0;
        return confirm(request);
    case TIOCSSERIAL: case TIOCEXCL: case TIOCNXCL: case TCXONC: return confirm(request);
    default: return respond(request->id, -ENOTTY, NULL, 0);
    }
}

/* ---- the kernel's requests */

static void forget(int index) { memmove(waiting + index, waiting + index + 1, (--waiting_count - index) * sizeof *waiting); }

/* As on a real port, the first open raises DTR and RTS. */
static bool open_file(uint64_t id) {
    uint64_t file = 0;
    while (file < FILE_COUNT_MAX && files[file].is_open) file++;
    if (file == FILE_COUNT_MAX) return respond(id, -EBUSY, NULL, 0);
    files[file].is_open = true;
    if (!open_count++) {
        input_size = 0;
        lines |= OUTPUT_LINES;
        send_record(LINES, &lines, sizeof lines);
    }
    return respond(id, 0, (uint64_t[]){file, 0}, 2 * sizeof(uint64_t));
}

static bool close_file(const struct cuse_request *request) {
    memset(files + request->file, 0, sizeof *files);
    if (!--open_count && settings.control_flags & HUPCL) {
        lines &= ~OUTPUT_LINES;
        send_record(LINES, &lines, sizeof lines);
    }
    return respond(request->id, 0, NULL, 0);
}

static bool try_request(struct waiting *each) {
    const struct cuse_request *request = &each->request;
    switch (request->operation) {
    case CUSE_OPEN: return open_file(request->id);
    case CUSE_RELEASE: return close_file(request);
    case CUSE_READ: return try_read(each);
    case CUSE_WRITE: return try_write(each);
    case CUSE_IOCTL: return try_control(request);
    case CUSE_POLL:
        files[request->file].poll_handle = request->poll.handle;
        return respond(request->id, 0, (uint32_t[]){(input_size ? POLLIN : 0) | (can_send() ? POLLOUT : 0), 0}, 2 * sizeof(uint32_t));
    default: return respond(request->id, -ENOSYS, NULL, 0);
    }
}

static void take_request(void) {
    struct waiting *next = waiting + waiting_count;
    if (read(cuse, &next->request, sizeof next->request) < 0) return;
    next->since_ms = now_ms();
    next->written_size = 0;
    if (next->request.operation == CUSE_INTERRUPT) {
        for (int i = 0; i < waiting_count; i++)
            if (waiting[i].request.id == next->request.interrupted_id && cut_short(waiting + i, EINTR)) forget(i);
    } else if (!try_request(next)) {
        if (waiting_count < WAITING_COUNT_MAX) waiting_count++;
        else cut_short(next, EBUSY);
    }
}

/* ---- the host's records */

static bool can_receive(void) { return !open_count || input_size + sizeof(struct record) <= sizeof input; }

static void take_records(void) {
    for (struct record record; can_receive() && read(from_host, &record, sizeof record) > 0;) {
        if (record.kind == HELLO) must_repeat_state = true;
        if (record.kind == LINES) {
            int real;
            memcpy(&real, record.data, sizeof real);
            lines = (lines & OUTPUT_LINES) | (real & ~OUTPUT_LINES);
        }
        if (record.kind == DATA && open_count) {
            memcpy(input + input_size, record.data, record.size);
            input_size += record.size;
            input_at_ms = now_ms();
        }
    }
}

/* Finish the requests that can be finished. Returns the milliseconds until the next one can, or -1. */
static int advance(void) {
    int64_t next_ms = INT64_MAX;
    if (must_repeat_state) must_repeat_state = !(send_record(SETTINGS, &settings, sizeof settings) && send_record(LINES, &lines, sizeof lines));
    for (int i = 0; i < waiting_count; i++) {
        if (try_request(waiting + i)) forget(i--);
        else if (deadline_ms(waiting + i)) next_ms = MIN(next_ms, deadline_ms(waiting + i));
    }
    return next_ms == INT64_MAX ? -1 : MAX(0, next_ms - now_ms());
}

static _Noreturn void serve(void) {
    for (;;) {
        int timeout_ms = advance();
        struct pollfd polls[] = {{cuse, POLLIN, 0}, {from_host, can_receive() ? POLLIN : 0, 0}, {to_host, was_full ? POLLOUT : 0, 0}};
        poll(polls, 3, timeout_ms);
        if (polls[2].revents) was_full = false;
        if (polls[1].revents) take_records();
        if (polls[0].revents) take_request();
        for (int file = 0; (polls[1].revents || polls[2].revents) && file < FILE_COUNT_MAX; file++)
            if (files[file].poll_handle) respond(0, NOTIFY_POLL, &files[file].poll_handle, sizeof(uint64_t));
    }
}

/* The kernel has created the device by the time it has taken the response to its first request. */
static bool register_device(const char *minor) {
    struct cuse_request first;
    struct cuse_device device = {CUSE_MAJOR, CUSE_MINOR, 0, UNRESTRICTED_IOCTL, TRANSFER_SIZE_MAX, TRANSFER_SIZE_MAX, DEVICE_MAJOR, .minor = atoi(minor)};
    int size = snprintf(device.name, sizeof device.name, "DEVNAME=formation-%s", minor) + 1;
    cuse = open(in_home("serial/cuse"), O_RDWR | O_CLOEXEC);
    if (cuse < 0 || read(cuse, &first, sizeof first) < 0) return false;
    respond(first.id, 0, &device, offsetof(struct cuse_device, name) + size);
    errno = EBUSY;
    return !poll(&(struct pollfd){cuse, 0, 0}, 1, 0) && !fcntl(cuse, F_SETFL, O_NONBLOCK);
}

const char *create_serial_devices(void) {
    size_t size = 0;
    for (char *list = read_file(home, "/serial/minors", &size), *end = list + size; list < end; close(cuse)) {
        const char *minor = next_string(&list);
        pid_t pid = register_device(minor) ? fork() : -1;
        if (pid < 0) return failure_of("cannot create", "its serial device");
        if (pid) continue;
        cuse = dup2(cuse, 0);
        close_from(1);
        to_host = open_pipe(minor, "out", O_NONBLOCK);
        from_host = open_pipe(minor, "in", O_NONBLOCK);
        waiting = calloc(WAITING_COUNT_MAX + 1, sizeof *waiting);
        serve();
    }
    return NULL;
}

static int copy_records(int from, int to) {
    char data[PIPE_BUF];
    for (ssize_t size = 0, got; (got = read(from, data + size, sizeof data - size)) > 0;) {
        size += got;
        ssize_t whole = size - size % sizeof(struct record);
        if (write(to, data, whole) != whole) break;
        memmove(data, data + whole, size -= whole);
    }
    return 1;
}

int connect_serial_device(const char *minor) {
    pid_t pid = fork();
    if (pid) return pid < 0 || copy_records(0, open_pipe(minor, "in", 0));
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    return copy_records(open_pipe(minor, "out", 0), 1);
}
