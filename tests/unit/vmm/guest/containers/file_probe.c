/* `probe VERB FILE …` makes the calls that busybox has no command for, and prints the error of one that fails.
 *
 *   hold FILE              lock the file, write "held" through a mapping, and sleep
 *   try FILE               print whether it is locked, and what a mapping shows
 *   map FILE               write "new" at its start, through a mapping of a descriptor that appends
 *   direct FILE            create it for direct I/O, and write "new" through a mapping
 *   rewrite FILE           open it for appending, clear that flag, and write "new" at its start
 *   append FILE            append "guest" once another writer has replaced FILE.go, without looking at FILE again
 *   get FILE NAME, set FILE NAME HEX, list FILE
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/xattr.h>
#include <unistd.h>

static char value[4096];

static long checked(long result) {
    if (result == -1) dprintf(1, "%s\n", strerror(errno)), _exit(1);
    return result;
}

static char *map(int fd, int access) { return (char *)checked((long)mmap(NULL, 4096, access, MAP_SHARED, fd, 0)); }

int main(int count, char **given) {
    const char *verb = given[1], *path = given[2];
    if (!strcmp(verb, "hold")) {
        int fd = checked(open(path, O_RDWR));
        checked(lockf(fd, F_TLOCK, 0));
        memcpy(map(fd, PROT_WRITE), "held", 4);
        dprintf(1, "holding\n");
        close(1), close(2), pause();
    } else if (!strcmp(verb, "try")) {
        int fd = checked(open(path, O_RDONLY));
        dprintf(1, "%s %.4s\n", lockf(fd, F_TEST, 0) ? "locked" : "free", map(fd, PROT_READ));
    } else if (!strcmp(verb, "map")) {
        checked(msync(memcpy(map(checked(open(path, O_RDWR | O_APPEND)), PROT_WRITE), "new", 3), 4096, MS_SYNC));
    } else if (!strcmp(verb, "direct")) {
        int fd = checked(open(path, O_RDWR | O_CREAT | O_DIRECT, 0644));
        checked(ftruncate(fd, 3));
        checked(msync(memcpy(map(fd, PROT_WRITE), "new", 3), 4096, MS_SYNC));
    } else if (!strcmp(verb, "rewrite")) {
        int fd = checked(open(path, O_WRONLY | O_APPEND));
        checked(fcntl(fd, F_SETFL, 0));
        checked(pwrite(fd, "new", 3, 0));
    } else if (!strcmp(verb, "append")) {
        int fd = checked(open(path, O_RDWR | O_APPEND));
        snprintf(value, sizeof value, "%s.go", path);
        close(checked(creat(value, 0644)));
        while (!access(value, F_OK)) usleep(20000);
        checked(write(fd, "guest", 5));
    } else if (!strcmp(verb, "get")) {
        for (long at = 0, size = checked(getxattr(path, given[3], value, sizeof value)); at < size; at++) printf("%02hhx", value[at]);
    } else if (!strcmp(verb, "set")) {
        size_t size = strlen(given[4]) / 2;
        for (size_t at = 0; at < size; at++) sscanf(given[4] + 2 * at, "%2hhx", value + at);
        checked(setxattr(path, given[3], value, size, 0));
    } else {
        for (long at = 0, size = checked(listxattr(path, value, sizeof value)); at < size; at += strlen(value + at) + 1) puts(value + at);
    }
    return 0;
}
