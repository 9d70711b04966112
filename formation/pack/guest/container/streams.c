/* The standard streams of a service with `tty` or `stdin_open`. Nothing ever writes to its input. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <unistd.h>

#include "container.h"

/* Together more than a terminal buffers. A service that never pauses must not keep its supervisor from other work. */
enum { READ_SIZE = 4096, READ_COUNT_MAX = 32 };

int open_streams(int *input, int *output) {
    int ends[2];
    if (!access(in_home("container/input"), F_OK) && !pipe2(ends, O_CLOEXEC)) *input = ends[0];
    if (access(in_home("container/terminal"), F_OK)) return -1;

    int master = posix_openpt(O_RDWR | O_NOCTTY | O_NONBLOCK | O_CLOEXEC);
    int slave = master < 0 || unlockpt(master) ? -1 : ioctl(master, TIOCGPTPEER, O_RDWR | O_NOCTTY | O_CLOEXEC);
    if (slave < 0) {
        report("note %s", failure_of("the service runs without", "its terminal"));
        return -1;
    }
    /* A service of any user may open /dev/stdout. */
    fchmod(slave, 0666);
    *input = *output = slave;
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
