/* Private files: each is a file of the initramfs, mounted over its path, so its content stays in memory.
 *
 * As in Docker, a path that does not exist gets an empty file to mount on. guest/options.py describes `vm/files`.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../agent.h"

static const char *source_of(unsigned number) {
    char name[32];
    snprintf(name, sizeof name, "private/%u", number);
    return in_home(name);
}

bool mount_file(const char *source, const char *path) {
    char parent[PATH_MAX];
    struct stat own, found;
    if (stat(source, &own)) return false;
    if (!stat(path, &found)) {
        if (found.st_dev == own.st_dev && found.st_ino == own.st_ino) return true;
        if (S_ISDIR(found.st_mode)) return errno = EISDIR, false;
    } else {
        snprintf(parent, sizeof parent, "%.*s", (int)(strrchr(path, '/') - path), path);
        make_directories(parent);
        int fd = open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0644);
        if (fd < 0) return false;
        close(fd);
    }
    /* The initramfs dates it 1970, so a browser would keep a page that has changed. */
    utimensat(AT_FDCWD, source, NULL, 0);
    return !mount(source, path, NULL, MS_BIND, NULL);
}

int mount_private_files(const char *directory) {
    size_t size = 0, prefix_size = strlen(directory);
    char *list = read_file(home, "/vm/files", &size), *end = list + size;
    for (unsigned number = 0; list < end; number++) {
        const char *path = next_string(&list);
        next_string(&list), next_string(&list);
        if (strncmp(path, directory, prefix_size) || path[prefix_size] != '/' || mount_file(source_of(number), path)) continue;
        printf("cannot place the file %s: %s\n", path, strerror(errno));
        return 1;
    }
    return 0;
}

void own_private_files(uid_t user, gid_t group) {
    size_t size = 0;
    char *list = read_file(home, "/vm/files", &size), *end = list + size;
    for (unsigned number = 0; list < end; number++) {
        next_string(&list);
        const char *uid = next_string(&list), *gid = next_string(&list);
        chown(source_of(number), *uid ? strtoul(uid, NULL, 10) : user, *gid ? strtoul(gid, NULL, 10) : group);
    }
}
