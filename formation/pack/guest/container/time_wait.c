/* Removes the closed TCP connections of a network namespace, through sock_diag(7).
 *
 * Each keeps a server without SO_REUSEADDR from binding its port for a minute. Docker gives each run a new namespace. Here, one
 * outlasts a restart by policy, and an update too if another container shares it.
 */
#define _GNU_SOURCE
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <sys/socket.h>

#include "../agent.h"

/* From linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h, which musl does not ship. */
enum { SOCK_DIAG = 4, LIST_SOCKETS = 20, DESTROY_SOCKET = 21, REQUEST = 1, DUMP = 0x300, TIME_WAIT_TIMER = 3 };
/* The kernel fills at most this much, or the size of the last read. */
enum { BATCH_SIZE = 8192 };

struct header {
    uint32_t size;
    uint16_t type, flags;
    uint32_t sequence, port;
};

struct socket_id {
    uint32_t ports, addresses[8], interface, cookie[2];
};

struct listed {
    struct header header;
    uint8_t family, state, timer, retransmit_count;
    struct socket_id id;
};

static bool send_request(int fd, uint16_t type, uint16_t flags, uint8_t family, struct socket_id id) {
    struct {
        struct header header;
        uint8_t family, protocol, extensions, padding;
        uint32_t states;
        struct socket_id id;
    } request = {{sizeof request, type, flags}, family, IPPROTO_TCP, .states = 1 << TCP_TIME_WAIT | 1 << TCP_FIN_WAIT2, id};
    return send(fd, &request, sizeof request, 0) > 0;
}

static void forget_in_family(int lister, int destroyer, uint8_t family) {
    _Alignas(struct listed) char batch[BATCH_SIZE];
    if (!send_request(lister, LIST_SOCKETS, REQUEST | DUMP, family, (struct socket_id){0})) return;
    for (ssize_t size; (size = recv(lister, batch, sizeof batch, MSG_DONTWAIT)) > 0;) {
        for (ssize_t at = 0; at < size;) {
            const struct listed *found = (const struct listed *)(batch + at);
            if (found->header.type != LIST_SOCKETS) return;
            /* Without this timer, a process still has the socket open. */
            if (found->timer == TIME_WAIT_TIMER) send_request(destroyer, DESTROY_SOCKET, REQUEST, family, found->id);
            at += found->header.size;
        }
    }
}

void forget_closed_connections(void) {
    /* The error for a connection that has just expired must not end the list, so it goes to another socket. */
    int lister = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, SOCK_DIAG);
    int destroyer = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, SOCK_DIAG);
    forget_in_family(lister, destroyer, AF_INET);
    forget_in_family(lister, destroyer, AF_INET6);
    shut(&lister);
    shut(&destroyer);
}
