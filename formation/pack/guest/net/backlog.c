/* Raises the backlog of the guest's TCP listeners to net.core.somaxconn.
 *
 * Linux drops a connection that overflows a backlog, and expects the client to retry. On the user-mode path that client is
 * libslirp, which retries all connections in the same instant. So they overflow the backlog again, until their SYN cookies
 * expire or libslirp gives up.
 *
 * Calling listen(2) on a copy of a listening socket only changes its backlog. This is done whenever the service has become
 * ready. A later listener is found once the kernel has counted a drop, because polling the socket tables costs too much.
 * The UDP sockets of shared_addresses.c are checked at the same times.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <netinet/in.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "router.h"
#include "sockets.h"

enum {
    /* libslirp repeats a SYN after 6 s. */
    CHECK_INTERVAL_MS = 5000,
    NETSTAT_SIZE_MAX = 4096,
};

static bool is_requested;

static void raise_backlog(int fd) {
    if (socket_option(fd, SO_ACCEPTCONN) && socket_option(fd, SO_PROTOCOL) == IPPROTO_TCP) listen(fd, INT_MAX);
}

/* The file begins with a line of names and a line of their values. */
static unsigned long read_drop_count(void) {
    char text[NETSTAT_SIZE_MAX + 1] = "", *values = text;
    int fd = open("/proc/net/netstat", O_RDONLY | O_CLOEXEC);
    ssize_t size = read(fd, text, NETSTAT_SIZE_MAX);
    close(fd);
    if (size <= 0) return 0;
    char *names = strsep(&values, "\n");
    while (names && strcmp(strsep(&names, " "), "ListenDrops")) strsep(&values, " ");
    return values ? strtoul(values, NULL, 10) : 0;
}

void request_backlog_scan(void) { is_requested = true; }

int keep_backlogs(void) {
    static int64_t check_at_ms = CHECK_INTERVAL_MS;
    static unsigned long known_drop_count;
    int64_t at_ms = now_ms();
    if (is_requested || at_ms >= check_at_ms) {
        /* A container without published ports has no client on the user-mode path. */
        bool is_published = access(in_home("vm/unpublished"), F_OK);
        if (!is_published && !shared_address()) return -1;
        unsigned long drop_count = is_published ? read_drop_count() : 0;
        if (is_published && (is_requested || drop_count != known_drop_count)) visit_sockets(raise_backlog);
        share_udp_sockets();
        is_requested = false;
        known_drop_count = drop_count;
        check_at_ms = now_ms() + CHECK_INTERVAL_MS;
    }
    return check_at_ms - at_ms;
}
