/* `probe watch PATH…` prints inotify events, and watches new directories too. `probe map FILE` uses mmap and locks. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/inotify.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

static char paths[64][256];

static void watch(int fd, const char *path) {
    int number = inotify_add_watch(fd, path, IN_CREATE | IN_CLOSE_WRITE | IN_MOVE | IN_DELETE | IN_DELETE_SELF);
    if (number < 0) perror(path);
    else strcpy(paths[number], path);
}

static int print_events(int count, char **given) {
    static _Alignas(struct inotify_event) char data[4096];
    int fd = inotify_init();
    uint32_t cookie = 0;
    for (int i = 0; i < count; i++) watch(fd, given[i]);
    dprintf(1, "watching\n");
    for (ssize_t size; (size = read(fd, data, sizeof data)) > 0;)
        for (struct inotify_event *event = (void *)data; (char *)event < data + size; event = (void *)(event->name + event->len)) {
            char path[512];
            struct stat status = {0};
            uint32_t mask = event->mask;
            snprintf(path, sizeof path, "%s/%s", paths[event->wd], event->len ? event->name : "");
            if (mask & IN_CREATE && mask & IN_ISDIR) watch(fd, path);
            if (mask & IN_CREATE) dprintf(1, "create %s\n", path);
            if (mask & IN_CLOSE_WRITE) stat(path, &status), dprintf(1, "write %s %d\n", path, (int)status.st_size);
            if (mask & IN_MOVED_FROM) cookie = event->cookie, dprintf(1, "from %s\n", path);
            if (mask & IN_MOVED_TO) dprintf(1, "%s %s\n", cookie == event->cookie ? "to" : "in", path);
            if (mask & IN_DELETE) dprintf(1, "delete %s%s\n", path, access(path, F_OK) ? "" : " (still there)");
            if (mask & IN_DELETE_SELF) dprintf(1, "gone %s\n", path);
        }
    return 1;
}

int main(int count, char **given) {
    if (!strcmp(given[1], "watch")) return print_events(count - 2, given + 2);
    int fd = open(given[2], O_RDWR | O_CREAT, 0600), other = open(given[2], O_RDWR);
    if (ftruncate(fd, 6) || flock(fd, LOCK_EX) || !flock(other, LOCK_EX | LOCK_NB) || lockf(fd, F_TLOCK, 0)) return 1;
    char *memory = mmap(NULL, 6, PROT_WRITE, MAP_SHARED, fd, 0);
    return memory == MAP_FAILED || msync(memcpy(memory, "mapped", 6), 6, MS_SYNC);
}
