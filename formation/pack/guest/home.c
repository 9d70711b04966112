/* Access to the runtime's directory, and the few system calls that every part of the agent wraps in the same way. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "agent.h"

enum {
    /* The largest file has the image's variables; see formation/pack/manifest.py. */
    FILE_SIZE_MAX = 2 * 1024 * 1024,
    /* The kernel's files do not report their size. */
    UNKNOWN_SIZE_MAX = 256 * 1024,
    /* Enough for the status of a process with the most groups, and for the statistics of a cgroup. */
    FIELDS_SIZE_MAX = 4096,
    /* Below PIPE_BUF, so that the messages of two processes never mix. */
    MESSAGE_SIZE_MAX = 256,
    /* The same on every architecture. Older C libraries lack its name. */
    SYS_CLOSE_RANGE = 436,
};

const char *home;

const char *in_home(const char *name) {
    static char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", home, name);
    return path;
}

char *read_file(const char *directory, const char *name, size_t *size) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s%s", directory, name);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0) return NULL;
    struct stat status;
    size_t capacity = fstat(fd, &status) || !status.st_size ? UNKNOWN_SIZE_MAX : MIN(status.st_size, FILE_SIZE_MAX);
    char *data = malloc(capacity + 1);
    *size = 0;
    for (ssize_t got; data && *size < capacity && (got = read(fd, data + *size, capacity - *size)) > 0;) *size += got;
    close(fd);
    if (data) data[*size] = 0;
    return data;
}

bool write_text(const char *path, const char *text) {
    int fd = open(path, O_WRONLY | O_CREAT | O_NONBLOCK | O_CLOEXEC, 0600);
    if (fd < 0) return false;
    bool is_written = write(fd, text, strlen(text)) == (ssize_t)strlen(text);
    close(fd);
    return is_written;
}

void make_directories(const char *path) {
    char part[PATH_MAX];
    for (size_t at = 1; at <= strlen(path) && at < sizeof part; at++) {
        if (path[at] != '/' && path[at]) continue;
        memcpy(part, path, at);
        part[at] = 0;
        mkdir(part, 0755);
    }
}

void make_mount_point(const char *path, bool is_file) {
    char parent[PATH_MAX];
    snprintf(parent, sizeof parent, "%s", path);
    if (is_file) *strrchr(parent, '/') = 0;
    make_directories(parent);
    if (is_file && access(path, F_OK)) close(open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0644));
}

char *next_string(char **list) {
    char *text = *list;
    *list += strlen(text) + 1;
    return text;
}

bool hides_runtime(const char *path) {
    char real[PATH_MAX];
    if (!realpath(path, real)) return false;
    return !strcmp(real, "/") || !strcmp(real, "/run") || !strcmp(real, RUNTIME) || !strncmp(real, RUNTIME "/", sizeof RUNTIME);
}

/* The write does not block: without an agent the pipe fills up, and later messages are dropped. */
void report(const char *format, ...) {
    char line[MESSAGE_SIZE_MAX];
    va_list values;
    va_start(values, format);
    vsnprintf(line, sizeof line - 1, format, values);
    va_end(values);
    write_text(in_home("words"), strcat(line, "\n"));
}

int open_named_pipe(const char *name, int access_mode) {
    int both_ends = open(in_home(name), O_RDWR | O_CLOEXEC);
    if (both_ends < 0) return -1;
    /* A service of any user may open /dev/stdout, also with O_RDWR. The pipe's directory stays closed to others. */
    fchmod(both_ends, 0666);
    return open(in_home(name), access_mode | O_CLOEXEC);
}

int64_t now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000LL + now.tv_nsec / 1000000;
}

void reset_signals(void) {
    sigset_t none;
    sigemptyset(&none);
    for (int number = 1; number < NSIG; number++) signal(number, SIG_DFL);
    sigprocmask(SIG_SETMASK, &none, NULL);
}

void set_oom_score(const char *score) { write_text("/proc/self/oom_score_adj", score); }

void shut(int *fd) {
    if (*fd >= 0) close(*fd);
    *fd = -1;
}

void close_from(int fd) { syscall(SYS_CLOSE_RANGE, fd, ~0U, 0); }

char *formatted(const char *format, ...) {
    char *result;
    va_list values;
    va_start(values, format);
    if (vasprintf(&result, format, values) < 0) _exit(125);
    va_end(values);
    return result;
}

const char *failure_of(const char *action, const char *subject) { return formatted("%s %s: %s", action, subject, strerror(errno)); }

unsigned long long read_field(const char *path, const char *key, int base) {
    char text[FIELDS_SIZE_MAX] = "";
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    const char *field = fd >= 0 && read(fd, text, sizeof text - 1) > 0 ? strstr(text, key) : NULL;
    shut(&fd);
    return field ? strtoull(field + strlen(key), NULL, base) : 0;
}

int exit_status_of(int wait_status) { return WIFSIGNALED(wait_status) ? 128 + WTERMSIG(wait_status) : WEXITSTATUS(wait_status); }

bool bind_read_only(const char *source, const char *path) {
    return !mount(source, path, NULL, MS_BIND, NULL) && !mount(NULL, path, NULL, MS_REMOUNT | MS_BIND | MS_RDONLY, NULL);
}

bool is_app_vm(void) { return !access(in_home("vm/app_vm"), F_OK); }

bool is_sub_guest(void) { return !access(in_home("container"), F_OK); }
