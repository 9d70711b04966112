/* Passes a published TCP port on to a service that listens only on the mesh address.
 *
 * Many services bind to their hostname. It must resolve to the mesh address, or other VMs could not reach them. But the
 * user-mode network delivers published ports to eth0. So once such a service listens, this process takes the same port on eth0.
 * The service then sees eth0's address as the client. A service on the wildcard address, and the kernel path, need no relay.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../agent.h"

enum {
    /* The published and the local ports of formation/core/spec.py. */
    PORT_COUNT_MAX = 128,
    /* Each connection is a process. Further ones wait in the listener's queue. */
    CONNECTION_COUNT_MAX = 512,
    BUFFER_SIZE = 32 * 1024,
    /* For ports that open after the service has become ready. */
    SCAN_INTERVAL_MS = 1000,
    TCP_LISTEN_STATE = 0x0A,
};

static struct in_addr outer, inner;
static struct pollfd listeners[PORT_COUNT_MAX];
static unsigned ports[PORT_COUNT_MAX], port_count;
/* Whether the service has opened the port, on any address but the loopback's. */
static bool is_open[PORT_COUNT_MAX];

static int bound_socket(unsigned port) {
    struct sockaddr_in own = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = outer};
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC | (port ? SOCK_NONBLOCK : 0), 0);
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    if (!bind(fd, (struct sockaddr *)&own, sizeof own)) return fd;
    close(fd);
    return -1;
}

static void scan_table(const char *path) {
    char line[256], address[33];
    unsigned port, state;
    FILE *file = fopen(path, "re");
    while (file && fgets(line, sizeof line, file)) {
        if (sscanf(line, " %*d: %32[0-9A-F]:%x %*s %x", address, &port, &state) != 3) continue;
        /* The kernel lists the listening sockets first. */
        if (state != TCP_LISTEN_STATE) break;
        /* Java binds an IPv4 address with an IPv6 socket. */
        const char *ipv4 = strncmp(address, "0000000000000000FFFF0000", 24) ? address : address + 24;
        bool is_inner = strlen(ipv4) == 8 && strtoul(ipv4, NULL, 16) == inner.s_addr;
        if (!is_inner && ipv4[strspn(ipv4, "0")]) continue;
        for (unsigned i = 0; i < port_count; i++) {
            if (ports[i] != port || is_open[i]) continue;
            is_open[i] = true;
            if (is_inner && (listeners[i].fd = bound_socket(port)) >= 0) listen(listeners[i].fd, INT_MAX);
        }
    }
    if (file) fclose(file);
}

/* Returns whether any port is still closed. */
static bool scan(void) {
    scan_table("/proc/net/tcp");
    scan_table("/proc/net/tcp6");
    return memchr(is_open, false, port_count);
}

/* Copy in both directions, until both have ended or one fails. */
static void relay(int client, unsigned port) {
    static char buffers[2][BUFFER_SIZE];
    struct sockaddr_in service = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = inner};
    /* From eth0's address, so that an outside client does not pass for a VM. */
    int fds[2] = {client, bound_socket(0)};
    ssize_t sent[2] = {0}, size[2] = {0};
    bool has_ended[2] = {false};
    if (connect(fds[1], (struct sockaddr *)&service, sizeof service)) return;
    /* TCP_NODELAY: the two ends have already decided when to send. */
    for (int i = 0; i < 2; i++) setsockopt(fds[i], IPPROTO_TCP, 1, &(int){1}, sizeof(int));
    while (!has_ended[0] || !has_ended[1]) {
        struct pollfd polls[2];
        for (int i = 0; i < 2; i++)
            polls[i] = sent[i] < size[i] ? (struct pollfd){fds[!i], POLLOUT, 0} : (struct pollfd){has_ended[i] ? -1 : fds[i], POLLIN, 0};
        if (poll(polls, 2, -1) < 0) return;
        for (int i = 0; i < 2; i++) {
            if (!polls[i].revents) continue;
            bool is_sending = sent[i] < size[i];
            ssize_t done = is_sending ? send(fds[!i], buffers[i] + sent[i], size[i] - sent[i], MSG_DONTWAIT | MSG_NOSIGNAL)
                                      : recv(fds[i], buffers[i], BUFFER_SIZE, MSG_DONTWAIT);
            if (done < 0 && errno != EAGAIN) return;
            if (done > 0 && is_sending) sent[i] += done;
            else if (done > 0) sent[i] = 0, size[i] = done;
            else if (!done) has_ended[i] = true, shutdown(fds[!i], SHUT_WR);
        }
    }
}

static void serve(bool is_scanning) {
    for (unsigned connection_count = 0;;) {
        bool has_listener = false;
        for (unsigned i = 0; i < port_count; i++) has_listener |= listeners[i].fd >= 0;
        if (!has_listener && !is_scanning) return;
        int ready_count = poll(listeners, port_count, SCAN_INTERVAL_MS);
        if (!ready_count && is_scanning) is_scanning = scan();
        for (unsigned i = 0; ready_count > 0 && i < port_count; i++) {
            int client = listeners[i].revents ? accept4(listeners[i].fd, NULL, NULL, SOCK_CLOEXEC) : -1;
            if (client < 0) continue;
            pid_t pid = fork();
            if (!pid) relay(client, ports[i]), _exit(0);
            connection_count += pid > 0;
            close(client);
        }
        while (connection_count && waitpid(-1, NULL, connection_count < CONNECTION_COUNT_MAX ? WNOHANG : 0) > 0) connection_count--;
    }
}

void start_relay(void) {
    size_t size;
    char *lines = read_file(home, "/vm/relay", &size), *own = read_file(home, "/vm/address", &size);
    if (!lines || !own || !inet_aton(strsep(&lines, "\n"), &inner) || !inet_aton(strsep(&own, "\n"), &outer)) return;
    for (char *line; port_count < PORT_COUNT_MAX && (line = strsep(&lines, "\n")) && *line; port_count++) {
        ports[port_count] = atoi(line);
        listeners[port_count] = (struct pollfd){-1, POLLIN, 0};
    }
    /* Before the VM is reported as ready, so that its first client is served. */
    bool is_scanning = scan();
    if (!fork()) serve(is_scanning), _exit(0);
    for (unsigned i = 0; i < port_count; i++) close(listeners[i].fd);
}
