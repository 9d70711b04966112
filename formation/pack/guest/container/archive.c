/* Unpacks the archive that formation/pack/fs/cpio.py has written. busybox would cost each container another program. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <unistd.h>

#include "container.h"

enum { MAGIC_SIZE = 6, FIELD_SIZE = 8, HEADER_SIZE = 110, ALIGNMENT = 4 };
enum field { MODE = 1, FILE_SIZE = 6, DEVICE_MAJOR = 9, DEVICE_MINOR, NAME_SIZE };

static size_t position;

static bool receive(char *data, size_t size) {
    position += size;
    errno = ENODATA;
    return size < PATH_MAX && fread(data, 1, size, stdin) == size;
}

static bool skip_padding(void) { return receive((char[ALIGNMENT]){0}, -position % ALIGNMENT); }

static size_t field_of(const char *header, enum field field) {
    char digits[FIELD_SIZE + 1] = "";
    return strtoul(memcpy(digits, header + MAGIC_SIZE + field * FIELD_SIZE, FIELD_SIZE), NULL, 16);
}

static bool create(const char *header, const char *name) {
    char data[PATH_MAX];
    size_t mode = field_of(header, MODE), size = field_of(header, FILE_SIZE);
    if (S_ISDIR(mode)) return !mkdir(name, mode) || errno == EEXIST;
    if (S_ISLNK(mode)) return receive(data, size) && !symlink(strndup(data, size), name);
    if (!S_ISREG(mode)) return !mknod(name, mode, makedev(field_of(header, DEVICE_MAJOR), field_of(header, DEVICE_MINOR)));

    int fd = open(name, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, mode);
    for (ssize_t piece; fd >= 0 && size; size -= piece) {
        piece = MIN(size, sizeof data - 1);
        if (!receive(data, piece) || write(fd, data, piece) != piece) shut(&fd);
    }
    return fd >= 0 && !close(fd);
}

bool unpack_archive(void) {
    char header[HEADER_SIZE], name[PATH_MAX] = "";
    mode_t mask = umask(0);
    bool is_complete = false;
    while (receive(header, sizeof header) && receive(name, field_of(header, NAME_SIZE)) && skip_padding()) {
        is_complete = !strcmp(name, "TRAILER!!!");
        if (is_complete || !create(header, name) || !skip_padding()) break;
    }
    umask(mask);
    return is_complete;
}
