/* Relays ports of 127.0.0.1 in the host network to the services that publish them, as docker-proxy does.
 *
 * A socket lookup program gives this process the TCP connections, so a service can still bind any of the ports, and then has
 * precedence. The process rests in the VM's namespace, and enters another only to create a socket there.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../bpf.h"
#include "../netlink.h"
#include "../router.h"
#include "lan.h"

#define HELPER "loopback"
/* The relay listens here, and connections from here are not redirected. */
#define OWN_ADDRESS "127.0.0.13"

enum {
    /* LOOPBACK_COUNT_MAX in formation/net/containers/lan_plan.py. */
    TARGET_COUNT_MAX = 256,
    /* Each is a small process. Further ones are closed. */
    CONNECTION_COUNT_MAX = 512,
    /* A new UDP client replaces the one that has been silent for longest. dnsmasq has 150 queries in flight. */
    FLOW_COUNT_MAX = 256,
    STREAM_BUFFER_SIZE = 16 * 1024,
};

static struct target {
    struct sockaddr_in from, to;
    unsigned number;
    int type;
} targets[TARGET_COUNT_MAX];

static struct flow {
    struct sockaddr_in client;
    size_t target_index;
    int64_t used_at_ms;
} flows[FLOW_COUNT_MAX];

static struct pollfd polls[1 + FLOW_COUNT_MAX + TARGET_COUNT_MAX];
static struct pollfd *const listener = polls, *const flow_polls = polls + 1, *const target_polls = polls + 1 + FLOW_COUNT_MAX;
static size_t target_count;
static unsigned own_number;
static char datagram[UINT16_MAX];

static struct sockaddr_in endpoint(const char *address, unsigned port) {
    return (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {inet_addr(address)}};
}

/* Either address may be NULL. */
static int open_socket(unsigned number, int type, const struct sockaddr_in *own, const struct sockaddr_in *peer) {
    int fd = visit_namespace(number) ? socket(AF_INET, type, 0) : -1;
    visit_namespace(0);
    if (own && bind(fd, (const struct sockaddr *)own, sizeof *own)) shut(&fd);
    if (peer && connect(fd, (const struct sockaddr *)peer, sizeof *peer)) shut(&fd);
    return fd;
}

/* ---- TCP */

struct direction {
    int from, to;
    bool has_ended;
    ssize_t size, sent;
    char data[STREAM_BUFFER_SIZE];
};

/* Returns false if the connection has failed. */
static bool advance(struct direction *each) {
    if (each->sent < each->size) {
        ssize_t sent = send(each->to, each->data + each->sent, each->size - each->sent, MSG_DONTWAIT | MSG_NOSIGNAL);
        if (sent > 0) each->sent += sent;
        return sent > 0 || errno == EAGAIN;
    }
    each->sent = 0;
    each->size = recv(each->from, each->data, sizeof each->data, MSG_DONTWAIT);
    if ((each->has_ended = !each->size)) shutdown(each->to, SHUT_WR);
    return each->size >= 0 || errno == EAGAIN;
}

static void copy_streams(int client, int server) {
    struct direction both[] = {{client, server}, {server, client}};
    for (int i = 0; i < 2; i++) {
        setsockopt(both[i].to, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
        setsockopt(both[i].to, SOL_SOCKET, SO_KEEPALIVE, &(int){1}, sizeof(int));
    }
    while (!both[0].has_ended || !both[1].has_ended) {
        struct pollfd waits[2];
        for (int i = 0; i < 2; i++)
            if (both[i].sent < both[i].size) waits[i] = (struct pollfd){both[i].to, POLLOUT};
            else waits[i] = (struct pollfd){both[i].has_ended ? -1 : both[i].from, POLLIN};
        poll(waits, 2, -1);
        for (int i = 0; i < 2; i++)
            if (waits[i].revents && !advance(both + i)) return;
    }
}

/* A connection outlives the relay, which is replaced whenever a port is added. */
static void serve_connection(int client) {
    struct sockaddr_in wanted, own = endpoint(OWN_ADDRESS, 0);
    setsid();
    set_oom_score("0");
    if (getsockname(client, (struct sockaddr *)&wanted, &(socklen_t){sizeof wanted})) return;
    for (const struct target *each = targets; each < targets + target_count; each++) {
        if (each->type != SOCK_STREAM || each->from.sin_port != wanted.sin_port) continue;
        int local = open_socket(own_number, SOCK_STREAM, &own, NULL), remote = open_socket(each->number, SOCK_STREAM, NULL, NULL);
        /* The relay's sockets and its redirection must end with the relay. */
        if (dup2(client, 0) < 0 || dup2(local, 1) < 0 || dup2(remote, 2) < 0) return;
        close_from(3);
        if (!connect(1, (const struct sockaddr *)&each->from, sizeof each->from)) copy_streams(0, 1);
        else if (!connect(2, (const struct sockaddr *)&each->to, sizeof each->to)) copy_streams(0, 2);
        return;
    }
}

static void accept_connection(void) {
    static int count;
    while (waitpid(-1, NULL, WNOHANG) > 0) count--;
    int client = accept(listener->fd, NULL, NULL);
    pid_t child = client >= 0 && count < CONNECTION_COUNT_MAX ? fork() : -1;
    if (!child) {
        serve_connection(client);
        _exit(0);
    }
    count += child > 0;
    shut(&client);
}

static bool redirect_connections(void) {
    const struct statement condition[] = {
        /* if (lookup->protocol == IPPROTO_TCP && lookup->local_ip4 == 127.0.0.1 && lookup->remote_ip4 != OWN_ADDRESS) */
        LOAD_32(R2, R1, PROTOCOL),
        JUMP_IF_UNEQUAL_32(R2, IPPROTO_TCP, NOT_REDIRECTED),
        LOAD_32(R2, R1, LOCAL_IP4),
        JUMP_IF_UNEQUAL_32(R2, htonl(INADDR_LOOPBACK), NOT_REDIRECTED),
        LOAD_32(R2, R1, REMOTE_IP4),
        JUMP_IF_EQUAL_32(R2, inet_addr(OWN_ADDRESS), NOT_REDIRECTED),
    };
    struct sockaddr_in own = endpoint(OWN_ADDRESS, 0);
    int map = create_socket_map(MAP_TYPE_SOCKHASH, TARGET_COUNT_MAX);
    listener->fd = open_socket(own_number, SOCK_STREAM | SOCK_NONBLOCK, &own, NULL);
    /* Accepted connections occupy the redirected port, and inherit this option. */
    setsockopt(listener->fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    if (map < 0 || listen(listener->fd, SOMAXCONN)) return false;
    for (const struct target *each = targets; each < targets + target_count; each++)
        if (each->type == SOCK_STREAM) add_socket(map, ntohs(each->from.sin_port), listener->fd, REPLACE);
    return visit_namespace(own_number) && redirect(condition, sizeof condition, map, LOCAL_PORT) >= 0 && visit_namespace(0);
}

/* ---- UDP */

static size_t find_flow(size_t target_index, const struct sockaddr_in *client) {
    size_t oldest = 0;
    for (size_t i = 0; i < FLOW_COUNT_MAX; i++) {
        if (flows[i].target_index == target_index && !memcmp(&flows[i].client, client, sizeof *client)) return i;
        if (flows[i].used_at_ms < flows[oldest].used_at_ms) oldest = i;
    }
    shut(&flow_polls[oldest].fd);
    flows[oldest] = (struct flow){*client, target_index};
    return oldest;
}

/* After an error, a flow gets a new socket, because the service may have restarted in a new namespace. */
static void pass_request(size_t target_index) {
    const struct target *target = targets + target_index;
    struct sockaddr_in client = {0};
    socklen_t length = sizeof client;
    ssize_t size = recvfrom(target_polls[target_index].fd, datagram, sizeof datagram, 0, (struct sockaddr *)&client, &length);
    if (size < 0) return;
    size_t index = find_flow(target_index, &client);
    int *fd = &flow_polls[index].fd;
    flows[index].used_at_ms = now_ms();
    if (*fd < 0) *fd = open_socket(target->number, SOCK_DGRAM | SOCK_NONBLOCK, NULL, &target->to);
    if (send(*fd, datagram, size, 0) < 0) shut(fd);
}

static void pass_reply(size_t index) {
    const struct flow *flow = flows + index;
    ssize_t size = recv(flow_polls[index].fd, datagram, sizeof datagram, 0);
    if (size < 0) shut(&flow_polls[index].fd);
    else sendto(target_polls[flow->target_index].fd, datagram, size, 0, (const struct sockaddr *)&flow->client, sizeof flow->client);
}

/* ---- the process */

static void add_target(const char *word) {
    char transport[4], address[INET_ADDRSTRLEN];
    unsigned port, number, target_port;
    if (sscanf(word, "%3[a-z]:%u:%u:%15[0-9.]:%u", transport, &port, &number, address, &target_port) != 5) return;
    int type = strcmp(transport, "udp") ? SOCK_STREAM : SOCK_DGRAM;
    struct target target = {endpoint("127.0.0.1", port), endpoint(address, target_port), number, type};
    if (type == SOCK_DGRAM) target_polls[target_count].fd = open_socket(own_number, type | SOCK_NONBLOCK, &target.from, NULL);
    targets[target_count++] = target;
}

int relay_loopback(unsigned number, char **words) {
    own_number = number;
    signal(SIGCHLD, SIG_DFL);
    for (size_t i = 0; i < sizeof polls / sizeof *polls; i++) polls[i] = (struct pollfd){-1, POLLIN};
    while (*words && target_count < TARGET_COUNT_MAX) add_target(*words++);
    if (!redirect_connections()) return 1;
    for (;;) {
        if (poll(polls, 1 + FLOW_COUNT_MAX + target_count, -1) <= 0) continue;
        if (listener->revents) accept_connection();
        for (size_t i = 0; i < FLOW_COUNT_MAX; i++)
            if (flow_polls[i].revents) pass_reply(i);
        for (size_t i = 0; i < target_count; i++)
            if (target_polls[i].revents) pass_request(i);
    }
}

void stop_loopback(void) { stop_helper(HELPER); }

bool set_loopback(unsigned number, const char *words) {
    stop_loopback();
    if (netlink.is_deleting) return true;
    /* The relay starts in the VM's namespace, but its lock belongs to this one. */
    const char *directory = formatted("%s", home);
    if (!visit_namespace(0)) return false;
    home = directory;
    return start_helper(HELPER, (const char *[]){AGENT, "router", "loopback", formatted("%u", number), NULL}, words);
}
