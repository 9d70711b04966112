/* `agent launch`: the program that crun starts in a container. It already has the command's user and restrictions. */
#define _GNU_SOURCE
#include <signal.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/personality.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "container.h"

/* Return in a child. This process passes signals on to it, reaps orphans, and ends with the child's status. */
static void fork_below_init(void) {
    sigset_t all;
    sigfillset(&all);
    sigprocmask(SIG_BLOCK, &all, NULL);
    pid_t child = fork();
    if (child < 0) _exit(126);
    while (child) {
        int status, number = sigwaitinfo(&all, NULL);
        if (number > 0 && number != SIGCHLD) kill(child, number);
        for (pid_t pid; (pid = waitpid(-1, &status, WNOHANG)) > 0;)
            if (pid == child) _exit(exit_status_of(status));
    }
    sigprocmask(SIG_UNBLOCK, &all, NULL);
    setsid();
}

static char **take_strings(char **list, size_t count) {
    char **strings = calloc(count + 1, sizeof *strings);
    for (size_t i = 0; i < count; i++) strings[i] = next_string(list);
    return strings;
}

int launch_command(void) {
    struct stat file;
    struct launch *launch = fstat(LAUNCH_FD, &file) ? MAP_FAILED : mmap(NULL, file.st_size, PROT_READ, MAP_PRIVATE, LAUNCH_FD, 0);
    if (launch == MAP_FAILED) return 126;
    close(LAUNCH_FD);

    char *list = (char *)(launch + 1), *end = (char *)launch + file.st_size;
    struct command command = {.is_folder_optional = launch->is_folder_optional, .may_use_tools = launch->may_use_tools};
    command.folder = next_string(&list);
    command.arguments = take_strings(&list, launch->argument_count);
    size_t variable_count = 0;
    for (char *rest = list; rest < end; next_string(&rest)) variable_count++;
    command.variables = take_strings(&list, variable_count);

    reopen_terminal();
    personality(PER_LINUX);
    if (launch->has_init && getpid() == 1) fork_below_init();
    if (isatty(0)) ioctl(0, TIOCSCTTY, 0);
    execute(&command);
}
