/* `calls CASE` makes the system calls of one case of test_folder_differences.py in the working directory, and prints each result. */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <sys/xattr.h>
#include <unistd.h>

#define SHOW(call) show(#call, (long)(call))
#define COUNT(array) (sizeof array / sizeof *array)

enum {
    USER = 33,
    /* A guest caches names and attributes for a second. */
    EXPIRED_US = 1200 * 1000,
    /* musl has no kernel headers. */
    EXCHANGE = 2, NO_REPLACE = 1, BIRTH_TIME = 0x800, GET_FLAGS = 0x80086601,
};

static char text[4096];
static struct stat status;

static void show(const char *call, long result) {
    if (result < 0) printf("%s: %s\n", call, strerror(errno));
    else printf("%s: %ld\n", call, result);
}

static void show_file(const char *name) {
    if (lstat(name, &status)) show(name, -1);
    else printf("mode %o, owner %d, %d links, %ld bytes\n", status.st_mode, status.st_uid, (int)status.st_nlink, status.st_size);
}

static int create(const char *name, const char *content) {
    int fd = open(name, O_RDWR | O_CREAT | O_TRUNC, 0644);
    write(fd, content, strlen(content));
    return fd;
}

/* Have the test `replace` or `overwrite` a file on the host. A guest does not cache that a name is missing. */
static void change_on_host(const char *name, const char *action) {
    sprintf(text, "../requests/%s.%s", name, action);
    close(create(text, ""));
    strcat(text, ".done");
    while (access(text, F_OK)) usleep(5000);
}

static void unlinked_open_file(void) {
    int fd = create("file", "old");
    SHOW(unlink("file"));
    SHOW(ftruncate(fd, 100));
    SHOW(fchmod(fd, 0600));
    SHOW(fsync(fd));
    sprintf(text, "/proc/self/fd/%d", fd);
    SHOW(read(open(text, O_RDONLY), text, sizeof text));
}

static void renames(void) {
    int fd = create("file", "old");
    create("new", "longer");
    SHOW(rename("new", "file"));
    SHOW(pread(fd, text, sizeof text, 0));
    create("other", "1");
    SHOW(syscall(SYS_renameat2, AT_FDCWD, "other", AT_FDCWD, "file", NO_REPLACE));
    SHOW(syscall(SYS_renameat2, AT_FDCWD, "other", AT_FDCWD, "file", EXCHANGE));
    show_file("other");
}

static void links_across_disks(void) {
    create("film", "film");
    SHOW(link("film", "seed"));
    show_file("film");
    SHOW(link("film", "../disk/film"));
    SHOW(rename("film", "../disk/film"));
    SHOW(syscall(SYS_copy_file_range, open("film", O_RDONLY), NULL, create("copy", ""), NULL, 100, 0));
}

static void free_space(void) {
    struct statfs system;
    SHOW(statfs("../disk", &system));
    SHOW(system.f_blocks * system.f_bsize);
    SHOW(system.f_blocks * system.f_frsize);
}

static void no_permissions(void) {
    SHOW(chown(".", USER, USER) || setgid(USER) || setuid(USER));
    int fd = open("lock", O_RDWR | O_CREAT | O_EXCL, 0);
    SHOW(write(fd, "pid", 3));
    SHOW(ftruncate(fd, 1));
    SHOW(open("lock", O_RDONLY));
    SHOW(chmod("lock", 0600));
    show_file("lock");
    SHOW(mkdir("directory", 0444));
    SHOW(chmod("directory", 02770));
}

static void sockets(void) {
    struct sockaddr_un address = {AF_UNIX, "socket"};
    int listener = socket(AF_UNIX, SOCK_STREAM, 0);
    SHOW(bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 1));
    SHOW(chmod("socket", 0777));
    SHOW(chown("socket", USER, USER));
    usleep(EXPIRED_US);
    show_file("socket");
    SHOW(connect(socket(AF_UNIX, SOCK_STREAM, 0), (struct sockaddr *)&address, sizeof address));
}

static void removal_while_listing(void) {
    for (int i = 0; i < 500; i++) {
        sprintf(text, "a file with a long name, number %d", i);
        close(create(text, ""));
    }
    int removed_count = 0;
    DIR *directory = opendir(".");
    for (struct dirent *entry; (entry = readdir(directory));) removed_count += !unlink(entry->d_name);
    SHOW(removed_count);
}

static void unusual_names(void) {
    create("caf\xe9", "");
    SHOW(rename("caf\xe9", memset(text, 0xff, NAME_MAX)));
    show_file(text);
    SHOW(mkdir(strcat(text, "x"), 0755));
}

static void times_of_a_copy(void) {
    int fd = create("file", "old");
    SHOW(futimens(fd, (struct timespec[]){{0, 1}, {-86400, 999999999}}));
    close(fd);
    usleep(EXPIRED_US);
    stat("file", &status);
    printf("%ld.%ld\n", status.st_mtim.tv_sec, status.st_mtim.tv_nsec);
}

static void birth_time(void) {
    /* struct statx begins with the mask of the fields that it has. */
    uint32_t extended[64];
    SHOW(syscall(SYS_statx, AT_FDCWD, ".", 0, BIRTH_TIME, extended));
    SHOW(extended[0] & BIRTH_TIME);
}

static void unnamed_file(void) { SHOW(open(".", O_TMPFILE | O_RDWR, 0600) >= 0); }

static void file_flags(void) { SHOW(ioctl(create("file", ""), GET_FLAGS, text)); }

static void attribute_name(void) { SHOW(fsetxattr(create("file", ""), "user.caf\xe9", "1", 1, 0)); }

static void mount_point(void) {
    struct stat outer;
    SHOW(stat("..", &outer) || stat("../disk", &status));
    SHOW(outer.st_dev == status.st_dev);
}

static void show_start(int fd) { printf("%.*s\n", (int)pread(fd, text, sizeof text, 0), text); }

static void changed_on_host(void) {
    int kept = create("replaced", "old"), followed = create("overwritten", "old");
    show_start(followed);
    change_on_host("replaced", "replace");
    change_on_host("overwritten", "overwrite");
    usleep(EXPIRED_US);
    show_start(kept);
    show_start(followed);
    show_start(open("replaced", O_RDONLY));
}

/* On a busy machine, a round may take longer than the guest's cache lasts. */
static void just_replaced_on_host(void) {
    for (char name[] = "0"; *name <= '9'; ++*name) {
        close(create(name, "old"));
        change_on_host(name, "replace");
        show_start(open(name, O_RDONLY));
    }
}

static void mapped_and_changed_on_host(void) {
    const char *page = mmap(NULL, 3, PROT_READ, MAP_SHARED, create("mapped", "old"), 0);
    printf("%.3s\n", page);
    change_on_host("mapped", "overwrite");
    usleep(EXPIRED_US);
    printf("%.3s\n", page);
}

static void copy_after_append(void) {
    int source = create("source", "new"), fd = open("log", O_WRONLY | O_CREAT | O_APPEND, 0644);
    SHOW(write(fd, "first", 5));
    SHOW(fcntl(fd, F_SETFL, 0));
    SHOW(copy_file_range(source, &(off_t){0}, fd, &(off_t){0}, 3, 0));
    SHOW(fcntl(fd, F_SETFL, O_APPEND));
    SHOW(write(fd, "last", 4));
    SHOW(read(open("log", O_RDONLY), text, sizeof text));
    puts(text);
}

#define CASE(name) {#name, name}
static const struct {
    const char *name;
    void (*run)(void);
} cases[] = {
    CASE(unlinked_open_file), CASE(renames), CASE(links_across_disks), CASE(free_space), CASE(no_permissions), CASE(sockets),
    CASE(removal_while_listing), CASE(unusual_names), CASE(times_of_a_copy), CASE(birth_time), CASE(unnamed_file),
    CASE(file_flags), CASE(attribute_name), CASE(mount_point), CASE(changed_on_host), CASE(just_replaced_on_host),
    CASE(mapped_and_changed_on_host), CASE(copy_after_append),
};

int main(int count, char **given) {
    umask(022);
    for (size_t i = 0; i < COUNT(cases); i++)
        if (!strcmp(cases[i].name, given[1])) return cases[i].run(), 0;
    return 1;
}
