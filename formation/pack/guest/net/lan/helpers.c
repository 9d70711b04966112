/* The background processes of a namespace. Each holds a lock on a file in `home`, so a reused PID is never taken for one. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "../router.h"
#include "lan.h"

/* Above the descriptors that a shell uses for itself. */
enum { LOCK_FD = 20 };

static void execute_with(const char *const *command, const char *words) {
    size_t count = 0;
    while (command[count]) count++;
    char **arguments = calloc(count + strlen(words) + 1, sizeof *arguments), *rest = strdup(words);
    if (!arguments || !rest) return;
    memcpy(arguments, command, count * sizeof *command);
    for (char *word; (word = strsep(&rest, " "));)
        if (*word) arguments[count++] = word;
    execv(*arguments, arguments);
}

/* In the child. Closing any descriptor of a file releases its lock, so the lock is taken last. */
static bool become_helper(const char *name, int null) {
    int file = open(in_home(name), O_RDWR | O_CREAT, 0600);
    if (file < 0) return false;
    int lock = fcntl(file, F_DUPFD, LOCK_FD);
    close(file);
    if (lock < 0) return false;
    for (int fd = 0; fd < 3; fd++)
        if (dup2(null, fd) < 0) return false;
    /* `stop_helper` kills the process group. */
    if (setsid() < 0) return false;
    set_oom_score("-1000");
    return !chdir(home) && !lockf(lock, F_TLOCK, 0);
}

bool start_helper(const char *name, const char *const *command, const char *words) {
    int started[2];
    stop_helper(name);
    int null = open("/dev/null", O_RDWR | O_CLOEXEC);
    if (null < 0 || pipe2(started, O_CLOEXEC)) {
        shut(&null);
        return false;
    }
    pid_t child = fork();
    if (!child) {
        if (become_helper(name, null)) execute_with(command, words);
        _exit(1);
    }
    close(null);
    close(started[1]);
    /* The pipe closes once the child has its lock, or has failed. */
    while (read(started[0], &(char){0}, 1) < 0 && errno == EINTR) continue;
    close(started[0]);
    return child > 0;
}

void await_helper(const char *name) {
    int fd = open(in_home(name), O_RDWR | O_CLOEXEC);
    /* Without the file, the helper has never run. */
    if (fd < 0) return;
    while (lockf(fd, F_LOCK, 0) && errno == EINTR) continue;
    close(fd);
}

void stop_helper(const char *name) {
    struct flock lock = {.l_type = F_WRLCK};
    int fd = open(in_home(name), O_RDWR | O_CLOEXEC);
    if (fd < 0) return;
    /* The signal fails only if the helper has ended meanwhile. */
    if (!fcntl(fd, F_GETLK, &lock) && lock.l_type != F_UNLCK && lock.l_pid > 1) kill(-lock.l_pid, SIGKILL);
    close(fd);
    await_helper(name);
}
