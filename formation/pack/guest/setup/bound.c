/* Prepares the part of a volume that is mounted at another path, as the source of a bind mount is in Docker.
 *
 * A root that the owner sends appears only once it is complete, so its absence keeps the service from starting without its data.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../agent.h"
#include "copied.h"

static bool is_unused(const char *directory) {
    struct stat status;
    int count = 0;
    if (stat(directory, &status) || status.st_uid || status.st_gid || (status.st_mode & 07777) != 0755) return false;
    DIR *listing = opendir(directory);
    while (listing && count <= 2 && readdir(listing)) count++;
    if (listing) closedir(listing);
    return count == 2;
}

/* Docker leaves a new directory to root, and a service with another user then fails. */
static void take_owner(const char *directory, const char *covered) {
    struct stat status;
    if (is_unused(directory) && !stat(covered, &status) && S_ISDIR(status.st_mode) && !chown(directory, status.st_uid, status.st_gid))
        chmod(directory, status.st_mode & 07777);
}

enum source_state prepare_source(char *source, const char *kind, const char *path, bool is_written) {
    char *subpath = strstr(source, "/./");
    bool is_file = strstr(kind, "file"), is_awaited = strstr(kind, "awaited");
    if (!subpath) return SOURCE_AWAITED;
    *subpath = 0;
    if (is_awaited && access(source, F_OK)) return SOURCE_AWAITED;
    if (subpath[strlen("/./")]) *subpath = '/';
    bool is_new = access(source, F_OK);
    /* The owner may be about to send it. */
    if (is_new && is_file && !access(in_home("vm/maintenance"), F_OK)) return SOURCE_AWAITED;
    if (is_new) make_mount_point(source, is_file);
    if (!is_file && is_written && (is_new || !is_awaited)) take_owner(source, path);
    struct stat status;
    return !stat(source, &status) && !S_ISDIR(status.st_mode) ? SOURCE_FILE : SOURCE_DIRECTORY;
}
