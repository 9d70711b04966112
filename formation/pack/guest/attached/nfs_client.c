/* Mounts a volume of the app's file server. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netdb.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../agent.h"
#include "nfs.h"

enum {
    /* The server is healthy by now, but the mesh may need a moment to lead to it. */
    CONNECT_TIMEOUT_MS = 40 * 1000,
    RETRY_US = 250 * 1000,
};

#define STAGING RUNTIME "/formation/shared"
#define LOCK_STAGING RUNTIME "/formation/shared-locks"
/* Services expect each other's changes at once, so attributes are cached for a second, and the absence of a file not at all. */
#define OPTIONS "vers=4.2,proto=tcp,sec=sys,hard,actimeo=1,lookupcache=positive"

static bool try_mount(const char *server, const char *export, const char *path) {
    char source[PATH_MAX], options[256], address[INET_ADDRSTRLEN];
    struct addrinfo *found;
    if (getaddrinfo(server, NULL, &(struct addrinfo){.ai_family = AF_INET, .ai_socktype = SOCK_STREAM}, &found))
        return errno = EHOSTUNREACH, false;
    inet_ntop(AF_INET, &((struct sockaddr_in *)found->ai_addr)->sin_addr, address, sizeof address);
    freeaddrinfo(found);
    snprintf(source, sizeof source, "%s:/%s", server, export);
    snprintf(options, sizeof options, OPTIONS ",addr=%s", address);
    return !mount(source, path, "nfs4", MS_NOATIME | MS_NODEV, options);
}

static bool mount_export(const char *server, const char *export, const char *path) {
    mkdir(path, 0700);
    for (int64_t until_ms = now_ms() + CONNECT_TIMEOUT_MS; !try_mount(server, export, path); usleep(RETRY_US))
        if (now_ms() > until_ms) return false;
    return true;
}

/* Copied files belong to the service's user. The server does not know it, so the first writer that is not root takes them. */
static void take_copied(const char *directory) {
    char owner[32];
    struct stat status;
    uid_t user;
    gid_t group;
    service_owner(&user, &group);
    if (!user || stat(directory, &status) || status.st_uid) return;
    snprintf(owner, sizeof owner, "%u:%u", user, group);
    /* The directory itself comes last, so the next boot finishes an interrupted change. */
    run_busybox((char *[]){"find", (char *)directory, "-depth", "-user", "0", "-exec", "chown", "-h", owner, "{}", "+", NULL});
}

/* The server releases the lock of a guest that has died, and the next one to take it starts the fill again. */
static const char *fill(const char *server, const char *directory, const char *path) {
    if (!mount_export(server, LOCKS, LOCK_STAGING)) return strerror(errno);
    int lock = open(LOCK_STAGING "/fill", O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    bool is_ready = lock >= 0 && !flock(lock, LOCK_EX);
    const char *failure = is_ready ? fill_shared_volume(directory, path) : strerror(errno);
    if (lock >= 0) close(lock);
    umount2(LOCK_STAGING, MNT_DETACH);
    return failure;
}

const char *mount_shared(const char *source, const char *path, const char *mode) {
    char text[PATH_MAX], directory[PATH_MAX], *subpath = text;
    snprintf(text, sizeof text, "%s", source);
    const char *server = strsep(&subpath, ":"), *volume = strsep(&subpath, "/"), *failure = NULL;
    if (!load_nfs_modules(false)) return "the image has no NFS modules; deploy it with formation up";
    if (access(in_home("vm/mesh_ipv4"), F_OK)) return "its node is not in the mesh, so it cannot reach the file server";
    /* The server tells clients apart by this and their hostname, which replicas may have in common. */
    write_text("/sys/module/nfs/parameters/nfs4_unique_id", read_file(home, "/vm/id", &(size_t){0}));
    write_text(in_home("has_shared"), "");
    if (!mount_export(server, volume, STAGING)) return strerror(errno);
    snprintf(directory, sizeof directory, STAGING "/%s", subpath ? subpath : "");
    make_directories(directory);
    if (!strcmp(mode, "rw")) failure = fill(server, directory, path);
    if (!strcmp(mode, "copied")) take_copied(directory);
    if (!failure && mount(directory, path, NULL, MS_BIND, NULL)) failure = strerror(errno);
    if (!failure && !strcmp(mode, "ro") && mount(NULL, path, NULL, MS_REMOUNT | MS_BIND | MS_RDONLY | MS_NODEV, NULL))
        failure = strerror(errno);
    umount2(STAGING, MNT_DETACH);
    return failure;
}
