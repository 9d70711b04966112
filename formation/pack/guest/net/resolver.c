/* The guest's only name server, on 127.0.0.11 as in Docker. With two servers, musl would ask both and take the first answer.
 *
 * Every query goes to the node. If the node refuses the packet or stays silent, the query gets
 *   - the node's last answer (`answers.c`), if there is one;
 *   - otherwise, for a name of the cluster, NXDOMAIN if the node is down and SERVFAIL if it is silent;
 *   - otherwise the answer of the fallback server, which is the host's resolver.
 *
 * In an app VM, each network namespace has such a server. The names of the containers come first (`local_names.c`), and
 * without the mesh, all other queries go to the fallback server. A namespace may have chosen its own fallback servers, which
 * are asked in turn. The node then refuses the names that it would forward.
 *
 * One poll loop serves UDP. Each TCP connection gets a process, which passes its queries to that loop.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/ip.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "dns.h"
#include "router.h"
#include "vpn/vpn.h"

enum {
    /* The port that is really bound; see `redirect.c`. */
    BOUND_PORT = 4753,
    /* QUESTION_SIZE_MAX_BYTES in formation/net/dns/wire.py. */
    QUERY_SIZE_MAX = 1232,
    DATAGRAM_SIZE_MAX = 4096,
    STREAM_SIZE_MAX = 65535,
    /* The oldest query gives way, and its client repeats it. */
    QUERY_COUNT_MAX = 256,
    CONNECTION_COUNT_MAX = 32,
    /* The node answers for its own names at once, and needs up to two seconds for each upstream server. */
    KNOWN_NAME_WAIT_MS = 500,
    NODE_WAIT_MS = 2000,
    CHOSEN_WAIT_MS = 2000,
    /* Clients give up after five seconds. */
    QUERY_TIMEOUT_MS = 4500,
    /* The host's kernel reports a closed port only once a second, so a report counts for longer than that. */
    DOWN_FOR_MS = 1500,
    IDLE_S = 10,
    RESTART_DELAY_US = 100 * 1000,
};

#define USER_MODE_SERVER "10.0.2.3"
/* NAME_SERVER_IPV4 in formation/net/config/ipam.py. */
#define NODE_IPV4 "169.254.1.53"

enum server { NODE, FALLBACK, SERVER_COUNT };

static struct query {
    /* 0: this slot is free. */
    int64_t asked_at_ms;
    /* When to stop waiting for the node alone; 0: that has happened. */
    int64_t wait_until_ms;
    /* The chosen server to ask next, and when; 0: there is no other. */
    size_t next_chosen;
    int64_t next_at_ms;
    bool is_answered;
    int fds[SERVER_COUNT];
    struct sockaddr_in client;
    size_t size, end;
    uint8_t data[QUERY_SIZE_MAX];
} queries[QUERY_COUNT_MAX];
/* The number of slots that have ever been used. */
static size_t query_count;
static char servers[SERVER_COUNT][INET6_ADDRSTRLEN];
/* 0: the guest's own. */
static unsigned namespace_number;
static int udp, tcp, raw;
static int64_t down_until_ms;

static int connect_dns(const char *address, int type) {
    struct sockaddr_in6 six = {.sin6_family = AF_INET6, .sin6_port = htons(DNS_PORT)};
    struct sockaddr_in four = {.sin_family = AF_INET, .sin_port = htons(DNS_PORT), .sin_addr = {inet_addr(address)}};
    bool is_six = inet_pton(AF_INET6, address, &six.sin6_addr) == 1;
    int fd = socket(is_six ? AF_INET6 : AF_INET, type, 0);
    struct timeval timeout = {NODE_WAIT_MS / 1000, 0};
    if (type == SOCK_STREAM) setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
    /* libslirp reports a blocked query as an unreachable network, which UDP otherwise ignores. */
    else if (!is_six) setsockopt(fd, IPPROTO_IP, IP_RECVERR, &(int){1}, sizeof(int));
    if (fd < 0 || !connect(fd, is_six ? (void *)&six : (void *)&four, is_six ? sizeof six : sizeof four)) return fd;
    close(fd);
    return -1;
}

static int connect_server(enum server server, int type) {
    if (!*servers[server]) return -1;
    int fd = connect_dns(servers[server], type);
    /* The guest may have turned IPv6 off. */
    if (fd < 0 && server == NODE && !access(in_home("vm/mesh_ipv4"), F_OK)) fd = connect_dns(NODE_IPV4, type);
    return fd;
}

/* ---- UDP */

static void hang_up(struct query *query, enum server server) {
    if (query->fds[server] >= 0) close(query->fds[server]);
    query->fds[server] = -1;
}

static void release(struct query *query) {
    if (query->asked_at_ms) hang_up(query, NODE), hang_up(query, FALLBACK);
    query->asked_at_ms = 0;
}

/* The node and the host are outside a VPN's tunnel, so they must not learn which public names its users look up. */
static int connect_beside_vpn(enum server server, int type) {
    static bool is_reported;
    if (must_hide_queries()) {
        /* With `dns:`, the host is not asked. */
        if (server == FALLBACK && !is_reported) {
            report("note " RESOLVER_ADDRESS " resolves no public name outside the tunnel; set the VPN's DNS server, or dns:");
            is_reported = true;
        }
        return -1;
    }
    /* Many kill switches cover only IPv4, which is all that a container has in Docker. */
    return server == NODE && *servers[NODE] ? connect_dns(NODE_IPV4, type) : connect_server(server, type);
}

static void ask(struct query *query, enum server server) {
    bool may_leak = !is_cluster_name(query->data, query->end) && is_forwarding_allowed();
    query->fds[server] = (may_leak ? connect_beside_vpn : connect_server)(server, SOCK_DGRAM | SOCK_NONBLOCK);
    if (send(query->fds[server], query->data, query->size, 0) < 0) hang_up(query, server);
}

/* Like `chosen_name_servers`. Without any, the address is that of the default server. */
static size_t find_fallback(size_t index, char *address) {
    strcpy(address, servers[FALLBACK]);
    return namespace_number ? chosen_name_servers(index, address) : 0;
}

static void ask_next_fallback(struct query *query) {
    do {
        char address[INET6_ADDRSTRLEN];
        size_t count = find_fallback(query->next_chosen++, address);
        query->next_at_ms = query->next_chosen < count ? now_ms() + CHOSEN_WAIT_MS : 0;
        hang_up(query, FALLBACK);
        if (!strcmp(address, servers[FALLBACK])) {
            ask(query, FALLBACK);
        } else {
            query->fds[FALLBACK] = connect_dns(address, SOCK_DGRAM | SOCK_NONBLOCK);
            if (send(query->fds[FALLBACK], query->data, query->size, 0) < 0) hang_up(query, FALLBACK);
        }
    } while (query->fds[FALLBACK] < 0 && query->next_at_ms);
}

/* The answer must come from port 53, which no socket is bound to. The kernel completes the IP header. */
static void reply(struct query *query, const uint8_t *answer, size_t size) {
    if (query->is_answered) return;
    query->is_answered = true;
    struct iphdr ip = {.version = 4, .ihl = sizeof ip / 4, .ttl = 1, .protocol = IPPROTO_UDP};
    ip.saddr = inet_addr(RESOLVER_ADDRESS), ip.daddr = query->client.sin_addr.s_addr;
    uint16_t header[4] = {htons(DNS_PORT), query->client.sin_port, htons(sizeof header + size), 0};
    struct iovec parts[] = {{&ip, sizeof ip}, {header, sizeof header}, {(void *)answer, size}};
    struct msghdr message = {.msg_name = &query->client, .msg_namelen = sizeof query->client};
    message.msg_iov = parts, message.msg_iovlen = 3;
    sendmsg(raw, &message, MSG_DONTWAIT);
}

static void reply_code(struct query *query, int code) {
    uint8_t answer[PLAIN_SIZE_MAX];
    reply(query, answer, empty_answer(query->data, query->end, code, answer));
}

/* The query stays open for the node, whose late answer updates the last known one. */
static void do_without_node(struct query *query) {
    uint8_t answer[PLAIN_SIZE_MAX];
    size_t size = recall_answer(query->data, query->end, answer);
    if (size) {
        reply(query, answer, size);
    } else if (!*servers[NODE] || !is_cluster_name(query->data, query->end)) {
        if (query->wait_until_ms) ask_next_fallback(query);
    } else if (query->fds[NODE] < 0 || now_ms() < down_until_ms) {
        /* musl ignores SERVFAIL, and would wait for its timeout. This answer has no SOA record, so it is not cached. */
        reply_code(query, CODE_NO_SUCH_NAME);
    }
    query->wait_until_ms = 0;
}

static struct query *free_slot(void) {
    struct query *oldest = queries;
    for (struct query *each = queries; each < queries + query_count; each++)
        if (each->asked_at_ms < oldest->asked_at_ms) oldest = each;
    if (query_count < QUERY_COUNT_MAX && (!query_count || oldest->asked_at_ms)) return queries + query_count++;
    release(oldest);
    return oldest;
}

static void receive_query(void) {
    uint8_t known[PLAIN_SIZE_MAX];
    struct query new = {.asked_at_ms = now_ms(), .fds = {-1, -1}};
    ssize_t size = recvfrom(udp, new.data, sizeof new.data, MSG_DONTWAIT, (void *)&new.client, &(socklen_t){sizeof new.client});
    if (size < 0 || !(new.end = question_end(new.data, new.size = size)) || new.data[2] & FLAG_RESPONSE) return;
    size_t local_size = namespace_number ? local_answer(namespace_number, new.data, new.end, known) : 0;
    if (local_size) {
        reply(&new, known, local_size);
        return;
    }
    new.wait_until_ms = new.asked_at_ms + (recall_answer(new.data, new.end, known) ? KNOWN_NAME_WAIT_MS : NODE_WAIT_MS);
    struct query *query = free_slot();
    *query = new;
    ask(query, NODE);
    if (query->fds[NODE] < 0 || query->asked_at_ms < down_until_ms) do_without_node(query);
}

static void receive_answer(struct query *query, enum server server) {
    static uint8_t answer[DATAGRAM_SIZE_MAX];
    ssize_t size = recv(query->fds[server], answer, sizeof answer, 0);
    if (size < 0 ? errno == EAGAIN : size < HEADER_SIZE || memcmp(answer, query->data, 2)) return;
    hang_up(query, server);
    if (server == NODE) down_until_ms = size < 0 ? now_ms() + DOWN_FOR_MS : 0;
    if (server == NODE && size > 0) remember_answer(answer, size);
    bool is_refused = server == NODE && size > 0 && code_of(answer) == CODE_REFUSED;
    if (is_refused && find_fallback(0, (char[INET6_ADDRSTRLEN]){""})) {
        query->wait_until_ms = 0;
        if (!query->next_chosen) ask_next_fallback(query);
    } else if (server == FALLBACK && query->next_at_ms && (size < 0 || is_failure(answer))) {
        ask_next_fallback(query);
    } else if (size > 0 && (!is_failure(answer) || server == FALLBACK || is_cluster_name(query->data, query->end))) {
        reply(query, answer, size);
        release(query);
    } else if (server == NODE) {
        do_without_node(query);
    }
}

/* Do what is due for a query. Returns when to call again, or 0 if the query has ended. */
static int64_t advance(struct query *query, int64_t at_ms) {
    if (!query->asked_at_ms) return 0;
    if (query->wait_until_ms && (at_ms >= query->wait_until_ms || at_ms < down_until_ms)) do_without_node(query);
    if (query->next_at_ms && at_ms >= query->next_at_ms) ask_next_fallback(query);
    int64_t end_at_ms = query->asked_at_ms + QUERY_TIMEOUT_MS;
    if (at_ms < end_at_ms && (query->fds[NODE] >= 0 || query->fds[FALLBACK] >= 0))
        return query->wait_until_ms ? query->wait_until_ms : query->next_at_ms ? query->next_at_ms : end_at_ms;
    reply_code(query, CODE_FAILED);
    release(query);
    return 0;
}

/* ---- TCP */

/* Read a message with its length prefix. Returns the size of both, or 0. */
static size_t read_message(int fd, uint8_t *data) {
    if (recv(fd, data, 2, MSG_WAITALL) != 2) return 0;
    ssize_t size = data[0] << 8 | data[1];
    return size >= HEADER_SIZE && recv(fd, data + 2, size, MSG_WAITALL) == size ? 2 + size : 0;
}

/* Ask one server, and close the connection. Returns the same as `read_message`, and 0 for a refusal. */
static size_t exchange(int fd, const uint8_t *query, size_t query_size, uint8_t *answer) {
    size_t size = send(fd, query, query_size, MSG_NOSIGNAL) > 0 ? read_message(fd, answer) : 0;
    close(fd);
    return size && code_of(answer + 2) != CODE_REFUSED ? size : 0;
}

static void serve_connection(int client) {
    static uint8_t query[2 + STREAM_SIZE_MAX], answer[2 + STREAM_SIZE_MAX];
    int loop = connect_dns(RESOLVER_ADDRESS, SOCK_DGRAM);
    for (size_t query_size; alarm(IDLE_S), query_size = read_message(client, query);) {
        alarm(IDLE_S);
        ssize_t size = send(loop, query + 2, query_size - 2, 0) < 0 ? -1 : recv(loop, answer + 2, STREAM_SIZE_MAX, 0);
        if (size < HEADER_SIZE) return;
        answer[0] = size >> 8, answer[1] = size, size += 2;
        if (answer[2 + 2] & FLAG_TRUNCATED) size = 0;
        char address[INET6_ADDRSTRLEN];
        for (size_t i = 0; !size && i < find_fallback(i, address) && strcmp(address, servers[FALLBACK]); i++)
            size = exchange(connect_dns(address, SOCK_STREAM), query, query_size, answer);
        for (enum server server = NODE; !size && server < SERVER_COUNT && !must_hide_queries(); server++)
            size = exchange(connect_server(server, SOCK_STREAM), query, query_size, answer);
        if (!size || send(client, answer, size, MSG_NOSIGNAL) != size) return;
    }
}

static void accept_connection(void) {
    static int connection_count;
    int client = accept(tcp, NULL, NULL);
    while (waitpid(-1, NULL, WNOHANG) > 0) connection_count--;
    if (client < 0) return;
    pid_t child = connection_count < CONNECTION_COUNT_MAX ? fork() : -1;
    if (!child) serve_connection(client), _exit(0);
    connection_count += child > 0;
    close(client);
}

/* ---- the process */

static void serve(void) {
    static struct pollfd polls[2 + SERVER_COUNT * QUERY_COUNT_MAX];
    for (;;) {
        int64_t at_ms = now_ms(), wake_at_ms = 0;
        size_t count = 0;
        for (struct query *query = queries; query < queries + query_count; query++) {
            int64_t due_ms = advance(query, at_ms);
            if (due_ms && (!wake_at_ms || due_ms < wake_at_ms)) wake_at_ms = due_ms;
            for (int server = 0; server < SERVER_COUNT; server++)
                polls[count++] = (struct pollfd){query->fds[server], POLLIN, 0};
        }
        polls[count] = (struct pollfd){udp, POLLIN, 0};
        polls[count + 1] = (struct pollfd){tcp, POLLIN, 0};
        if (poll(polls, count + 2, wake_at_ms ? wake_at_ms - at_ms : -1) <= 0) continue;
        for (size_t i = 0; i < count; i++) {
            struct query *query = queries + i / SERVER_COUNT;
            if (polls[i].revents && query->fds[i % SERVER_COUNT] >= 0) receive_answer(query, i % SERVER_COUNT);
        }
        if (polls[count].revents) receive_query();
        if (polls[count + 1].revents) accept_connection();
    }
}

static int open_listener(int type) {
    struct sockaddr_in place = {.sin_family = AF_INET, .sin_port = htons(BOUND_PORT), .sin_addr = {inet_addr(RESOLVER_ADDRESS)}};
    int fd = socket(AF_INET, type | SOCK_NONBLOCK, 0), on = 1;
    /* The loopback interface is not up yet. */
    setsockopt(fd, IPPROTO_IP, IP_FREEBIND, &on, sizeof on);
    /* Accepted connections occupy port 53, and inherit this option. */
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    return bind(fd, (struct sockaddr *)&place, sizeof place) || (type == SOCK_STREAM && listen(fd, SOMAXCONN)) ? -1 : fd;
}

static pid_t start_server(void) {
    udp = open_listener(SOCK_DGRAM), tcp = open_listener(SOCK_STREAM), raw = socket(AF_INET, SOCK_RAW, IPPROTO_RAW);
    pid_t child = udp >= 0 && tcp >= 0 && raw >= 0 && redirect_port(inet_addr(RESOLVER_ADDRESS), DNS_PORT, udp, tcp) ? fork() : -1;
    if (child < 0) printf("formation: no resolver on " RESOLVER_ADDRESS ": %s\n", strerror(errno));
    if (child) return child;
    setsid();
    for (int fd = 0; fd < 3; fd++) close(fd);
    write_text("/proc/self/oom_score_adj", "-1000");
    /* This process keeps the sockets, and replaces a server that dies. */
    while (fork()) {
        wait(NULL);
        usleep(RESTART_DELAY_US);
    }
    serve();
    _exit(1);
}

void start_resolver(void) {
    size_t size;
    const char *lines = read_file(home, "/vm/dns", &size);
    /* A guest that is not on the mesh has only the fallback server. */
    if (!lines || sscanf(lines, "nameserver %45s nameserver %45s", servers[NODE], servers[FALLBACK]) != SERVER_COUNT) return;
    if (start_server() > 0 && !truncate(in_home("vm/dns"), 0)) write_text(in_home("vm/dns"), "nameserver " RESOLVER_ADDRESS "\n");
}

pid_t start_container_resolver(unsigned number, const char *node) {
    namespace_number = number;
    snprintf(servers[NODE], sizeof *servers, "%s", node);
    strcpy(servers[FALLBACK], USER_MODE_SERVER);
    return start_server();
}
