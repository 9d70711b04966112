/* The background processes of a namespace. Each holds a lock on a file in `home`, so a reused PID is never taken for one. */
#define _GNU_SOURCE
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

bool start_helper(const char *name, const char *const *command, const char *words) {
    int started[2];
    stop_helper(name);
    if (pipe2(started, O_CLOEXEC)) return false;
    pid_t child = fork();
    if (!child) {
        int null = open("/dev/null", O_RDWR | O_CLOEXEC), file = open(in_home(name), O_RDWR | O_CREAT, 0600);
        int lock = fcntl(file, F_DUPFD, LOCK_FD);
        close(file);
        for (int fd = 0; fd < 3; fd++) dup2(null, fd);
        setsid();
        set_oom_score("-1000");
        if (!chdir(home) && !lockf(lock, F_TLOCK, 0)) execute_with(command, words);
        _exit(1);
    }
    close(started[1]);
    /* The pipe closes once the child has its lock. */
    read(started[0], &(char){0}, 1);
    close(started[0]);
    return child > 0;
}

void await_helper(const char *name) {
    int fd = open(in_home(name), O_RDWR | O_CLOEXEC);
    lockf(fd, F_LOCK, 0);
    shut(&fd);
}

void stop_helper(const char *name) {
    struct flock lock = {.l_type = F_WRLCK};
    int fd = open(in_home(name), O_RDWR | O_CLOEXEC);
    if (!fcntl(fd, F_GETLK, &lock) && lock.l_type != F_UNLCK && lock.l_pid > 1) kill(-lock.l_pid, SIGKILL);
    shut(&fd);
    await_helper(name);
}
