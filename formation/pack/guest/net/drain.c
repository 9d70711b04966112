/* `agent router drain`: ends the connections from outside an app VM, each between two requests.
 *
 * The node holds new connections meanwhile. A client that sees its idle connection end opens another one, and waits there. One
 * whose connection is cut by the gate would lose its request.
 */
#define _GNU_SOURCE
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdbool.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include "router.h"
#include "sockets.h"

enum {
    /* DRAIN_TIMEOUT_S in formation/vmm/service/gate.py is longer. */
    DRAIN_MS_MAX = 3000,
    /* A response may pause for this long. The time shrinks, so that a client without pauses is caught too. */
    QUIET_MS_MAX = 200,
    CONNECTION_COUNT_MAX = 512,
    POLL_US = 10 * 1000,
    /* tcpi_data_segs_in and tcpi_data_segs_out of linux/tcp.h, which glibc lacks. */
    RECEIVED_COUNT_INDEX = 38,
    SENT_COUNT_INDEX = 39,
};

static struct connection {
    unsigned long inode;
    int fd;
} connections[CONNECTION_COUNT_MAX];
static size_t connection_count;

static void add_connection(const char *address, unsigned long inode) {
    (void)address;
    if (connection_count < CONNECTION_COUNT_MAX) connections[connection_count++] = (struct connection){inode, -1};
}

static void take_socket(int fd) {
    struct stat status;
    if (fstat(fd, &status)) return;
    for (struct connection *each = connections; each < connections + connection_count; each++)
        if (each->fd < 0 && each->inode == status.st_ino) each->fd = dup(fd);
}

/* Whether the server has had the last word, and that has arrived. */
static bool is_idle(int fd, unsigned left_ms) {
    union {
        struct tcp_info fields;
        uint32_t words[SENT_COUNT_INDEX + 1];
    } info = {0};
    int unread_size = 0, unsent_size = 0;
    if (getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &(socklen_t){sizeof info})) return true;
    if (info.fields.tcpi_state != TCP_ESTABLISHED) return true;
    ioctl(fd, FIONREAD, &unread_size);
    ioctl(fd, TIOCOUTQ, &unsent_size);
    if (unread_size || unsent_size) return false;
    unsigned since_sent_ms = info.fields.tcpi_last_data_sent, since_received_ms = info.fields.tcpi_last_data_recv;
    bool has_received = info.words[RECEIVED_COUNT_INDEX], has_sent = info.words[SENT_COUNT_INDEX];
    if (has_received && (!has_sent || since_received_ms < since_sent_ms)) return false;
    /* The order within one clock tick is unknown: a quick response, or a request that has followed one at once. */
    if (has_received && since_received_ms == since_sent_ms && since_sent_ms + QUIET_MS_MAX < left_ms) return false;
    return since_sent_ms >= QUIET_MS_MAX * left_ms / DRAIN_MS_MAX;
}

/* Returns whether any is left. */
static bool end_idle_connections(unsigned left_ms) {
    bool is_any_left = false;
    for (struct connection *each = connections; each < connections + connection_count; each++) {
        if (each->fd >= 0 && is_idle(each->fd, left_ms)) {
            shutdown(each->fd, SHUT_RDWR);
            shut(&each->fd);
        }
        is_any_left |= each->fd >= 0;
    }
    return is_any_left;
}

int drain_clients(void (*find_outside_clients)(client_visitor *)) {
    int64_t until_ms = now_ms() + DRAIN_MS_MAX;
    /* A further round finds the connections that had not been accepted yet. */
    do {
        connection_count = 0;
        find_outside_clients(add_connection);
        if (connection_count) visit_sockets(take_socket);
        for (int64_t left_ms; (left_ms = until_ms - now_ms()) > 0 && end_idle_connections(left_ms);) usleep(POLL_US);
    } while (connection_count && now_ms() < until_ms);
    return 0;
}
