/* Fuzzes the agent's frame parser and program startup under the sanitizers; see agent.py.
 *
 * The agent's sources are included, with stubs for every call that would affect a process, user or directory. Each input runs
 * twice: as the agent, where `fork` returns a child's PID, and as the first child, up to the point of exec.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <setjmp.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

/* Larger than any value that Linux assigns, so every call with these fails. */
enum { NO_FD = 0x7ffffff0, NO_PID = 0x7ffffff0 };

static jmp_buf ended;
static pid_t forked;
/* A child frees nothing, because it calls exec. */
static void *owned[32];
static size_t owned_count;

static void *own(void *memory) { return owned[owned_count++] = memory; }

#define fork() forked
#define kill(...) 0
#define opendir(...) NULL
#define signal(...) 0
#define sigprocmask(...) 0
#define setsid() 0
#define dup2(...) 0
#define ioctl(fd, request, ...) ((request) == TIOCGPTPEER ? NO_FD : 0)
#define posix_openpt(...) NO_FD
#define socket(...) NO_FD
#define pipe2(ends, flags) (ends[0] = ends[1] = NO_FD, 0)
#define open(path, flags, ...) ((flags) & O_WRONLY ? -1 : open(path, flags))
#define mkdir(...) 0
/* Simulate a program that reads slowly, so that its input window fills and wraps around. */
#define write(fd, data, size) (errno = EAGAIN, (size) % 2 ? 1 : -1)
#define setgroups(...) 0
#define fchown(...) 0
#define setgid(...) 0
#define setuid(...) 0
#define chdir(path) (strlen(path) % 2)
#define execvp(name, arguments) (errno = strlen(name) % 2 ? ENOENT : EACCES)
#define dprintf(fd, ...) snprintf(NULL, 0, __VA_ARGS__)
#define _exit(status) longjmp(ended, 1)
#define malloc(size) own(malloc(size))
#define asprintf(text, ...) (asprintf(text, __VA_ARGS__), own(*(text)), 1)

#include <home.c>
#include <begin.c>
void apply_limits(void) {}
#include <host/log.c>

void own_private_files(uid_t user, gid_t group) {}

/* The agent is that of a plain guest. */
bool is_about_to_join(void) { return false; }
bool is_forked_for_crun(void) { return false; }
void fork_temporary_container(void) { abort(); }
bool join_container(bool is_privileged) { abort(); }
void execute_with_crun(const struct identity *who, const struct command *command) { abort(); }

/* Copy the payload: inside the agent's large buffer, no sanitizer would detect a read past the frame. */
static void begin_with_copy(char *data, size_t size) { begin_program(memcpy(malloc(size), data, size), size); }

#define begin_program begin_with_copy
#define fork_beside_service(reports) forked
#define refresh_guest(...) 0
#define request_backlog_scan() 0
#define keep_backlogs() 0
/* A slot keeps its input buffer from one input to the next. */
#undef malloc
#include <host/agent.c>
#include <host/port.c>
#include <host/programs.c>

/* Feed the input several times, so that a short one can fill a window, and in pages, as the port delivers it. */
static void feed(const uint8_t *data, size_t size) {
    for (int round = 0; round < 8; round++)
        for (size_t at = 0, piece; at < size; at += piece) {
            piece = size - at < 4096 ? size - at : 4096;
            memcpy(received + received_size, data + at, piece);
            received_size += piece;
            take_frames();
            if (received_size >= FRAME_SIZE_MAX) abort();
            compose();
        }
}

static void live(pid_t child, const uint8_t *data, size_t size) {
    char **before = environ;
    home = "/nonexistent", forked = child, received_size = turn = 0;
    greet((const uint8_t *)"sixteen bytes..." WANTS_LOG, NONCE_SIZE + strlen(WANTS_LOG));
    append("a line for the host\n");
    if (!setjmp(ended)) feed(data, size);
    environ = before;
    memset(environment, 0, sizeof environment);
    while (owned_count) free(owned[--owned_count]);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    live(NO_PID, data, size);
    live(0, data, size);
    return 0;
}

#ifdef ONE_INPUT
int main(void) {
    static uint8_t data[4 * FRAME_SIZE_MAX];
    return LLVMFuzzerTestOneInput(data, fread(data, 1, sizeof data, stdin));
}
#endif
