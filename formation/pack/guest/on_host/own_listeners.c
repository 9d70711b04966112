/* `agent own-listeners` prints the rows of /proc/net in which the service's processes wait for connections or datagrams.
 *
 * In the host's network, those tables also have the sockets of all other programs.
 */
#define _GNU_SOURCE
#include <stdio.h>
#include <sys/stat.h>

#include "../net/sockets.h"
#include "on_host.h"

static const char *const TABLES[] = {"/proc/net/tcp", "/proc/net/tcp6", "/proc/net/udp", "/proc/net/udp6", NULL};

static unsigned long inodes[TABLE_ROW_COUNT_MAX];
static unsigned inode_count;

static bool is_own(unsigned long inode) {
    for (unsigned at = 0; at < inode_count; at++)
        if (inodes[at] == inode) return true;
    return false;
}

static void note_socket(int fd) {
    struct stat status;
    bool may_wait = socket_option(fd, SO_ACCEPTCONN) || socket_option(fd, SO_PROTOCOL) == IPPROTO_UDP;
    if (may_wait && inode_count < TABLE_ROW_COUNT_MAX && !fstat(fd, &status) && !is_own(status.st_ino))
        inodes[inode_count++] = status.st_ino;
}

int print_own_listeners(void) {
    char line[256];
    unsigned long inode;
    visit_sockets(note_socket);
    for (const char *const *path = TABLES; *path; path++) {
        FILE *file = fopen(*path, "re");
        while (file && fgets(line, sizeof line, file))
            if (sscanf(line, " %*d: %*s %*s %*s %*s %*s %*s %*s %*s %lu", &inode) == 1 && is_own(inode)) fputs(line, stdout);
        if (file) fclose(file);
    }
    return 0;
}
