/* The standard streams of a container's service. With `stdin_open`, the host's programs write its input to the pipe `input`. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <unistd.h>

#include "container.h"

/* Together more than a terminal buffers. A service that never pauses must not keep its supervisor from other work. */
enum { READ_SIZE = 4096, READ_COUNT_MAX = 32 };

static _Noreturn void type_into(int master, int input) {
    for (char key; read(input, &key, 1) == 1;)
        while (write(master, &key, 1) < 0 && errno == EAGAIN) poll(&(struct pollfd){master, POLLOUT, 0}, 1, -1);
    _exit(0);
}

int open_streams(int streams[3]) {
    int input = open_named_pipe("input", O_RDONLY);
    if (input >= 0) streams[0] = input;
    streams[2] = open_named_pipe("error_log", O_WRONLY);
    if (access(in_home("container/terminal"), F_OK)) return -1;

    int master = posix_openpt(O_RDWR | O_NOCTTY | O_NONBLOCK | O_CLOEXEC);
    int slave = master < 0 || unlockpt(master) ? -1 : ioctl(master, TIOCGPTPEER, O_RDWR | O_NOCTTY | O_CLOEXEC);
    if (slave < 0) {
        report("note %s", failure_of("the service runs without", "its terminal"));
        return -1;
    }
    /* A service of any user may open /dev/stdout. */
    fchmod(slave, 0666);
    streams[0] = streams[1] = streams[2] = slave;
    if (input >= 0 && !fork()) type_into(master, input);
    return master;
}

void reopen_terminal(void) {
    struct stat status;
    if (!isatty(0) || fstat(0, &status)) return;
    int terminal = open(formatted("/dev/pts/%u", minor(status.st_rdev)), O_RDWR | O_NOCTTY | O_CLOEXEC);
    for (int fd = 0; terminal >= 0 && fd < 3; fd++) dup2(terminal, fd);
    shut(&terminal);
}

void drain_terminal(int master, int log) {
    char data[READ_SIZE];
    ssize_t size;
    for (int i = 0; i < READ_COUNT_MAX && (size = read(master, data, sizeof data)) > 0; i++) write(log, data, size);
}
