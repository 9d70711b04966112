// The lightest HTTP server that wrk can load, so that an emulated guest spends its time on the network and not in the server.
// It listens on port 80. `/big` returns 1 MiB, and any other path a few bytes. A request must arrive in one segment.

#define _GNU_SOURCE
#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

enum { BIG_SIZE_BYTES = 1 << 20, DESCRIPTOR_COUNT_MAX = 1024, EVENT_COUNT_MAX = 64 };

static const char SMALL[] = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";
static const char LAST[] = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nConnection: close\r\n\r\nhello";
static char big[BIG_SIZE_BYTES + 64];
static size_t big_size_bytes;

// The unsent part of each connection's response.
static struct connection {
    const char *next;
    size_t size_bytes;
    int is_last;
} connections[DESCRIPTOR_COUNT_MAX];

static int watch(int poller, int fd, unsigned events) {
    return epoll_ctl(poller, EPOLL_CTL_ADD, fd, &(struct epoll_event){.events = events, .data.fd = fd});
}

static int listen_on(int poller, const struct sockaddr *address, socklen_t size) {
    int on = 1, fd = socket(address->sa_family, SOCK_STREAM | SOCK_NONBLOCK, 0);
    if (address->sa_family == AF_INET6) setsockopt(fd, IPPROTO_IPV6, IPV6_V6ONLY, &on, sizeof on);
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    if (bind(fd, address, size) || listen(fd, DESCRIPTOR_COUNT_MAX) || watch(poller, fd, EPOLLIN)) {
        perror("cannot listen on port 80");
        _exit(1);
    }
    return fd;
}

// Continue the connection's response, or start the next one. Return whether the connection stays open.
static int serve(int fd) {
    struct connection *connection = &connections[fd];
    if (!connection->size_bytes) {
        char request[2048];
        ssize_t count = read(fd, request, sizeof request - 1);
        if (count <= 0) return count < 0 && errno == EAGAIN;
        request[count] = 0;
        if (!strncmp(request, "GET /big ", 9)) *connection = (struct connection){big, big_size_bytes, 0};
        else if (strstr(request, ": close\r\n")) *connection = (struct connection){LAST, sizeof LAST - 1, 1};
        else *connection = (struct connection){SMALL, sizeof SMALL - 1, 0};
    }
    while (connection->size_bytes) {
        ssize_t count = send(fd, connection->next, connection->size_bytes, MSG_NOSIGNAL);
        if (count < 0) return errno == EAGAIN;
        connection->next += count;
        connection->size_bytes -= count;
    }
    return !connection->is_last;
}

int main(void) {
    big_size_bytes = sprintf(big, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n", BIG_SIZE_BYTES) + BIG_SIZE_BYTES;
    struct sockaddr_in any4 = {.sin_family = AF_INET, .sin_port = htons(80)};
    struct sockaddr_in6 any6 = {.sin6_family = AF_INET6, .sin6_port = htons(80)};
    int poller = epoll_create1(0);
    int listener4 = listen_on(poller, (struct sockaddr *)&any4, sizeof any4);
    int listener6 = listen_on(poller, (struct sockaddr *)&any6, sizeof any6);
    for (;;) {
        struct epoll_event events[EVENT_COUNT_MAX];
        int count = epoll_wait(poller, events, EVENT_COUNT_MAX, -1);
        for (int index = 0; index < count; index++) {
            int fd = events[index].data.fd;
            if (fd != listener4 && fd != listener6) {
                // Events are edge-triggered, so a hang-up that arrives with a request is not reported again.
                if (!serve(fd) || events[index].events & EPOLLRDHUP) close(fd);
            } else if ((fd = accept4(fd, NULL, NULL, SOCK_NONBLOCK)) >= 0) {
                if (fd >= DESCRIPTOR_COUNT_MAX || watch(poller, fd, EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLET)) close(fd);
                else connections[fd] = (struct connection){0};
            }
        }
    }
}
