/* A container's Docker socket, whose requests the node serves. formation/node/features/docker_api/relay.py describes the frames.
 *
 * The supervisor holds the listener, and `agent docker-socket` accepts from it only while the node is connected. A client
 * therefore waits during a restart of the node. If it were refused, some proxies would drop all of their routes.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#include "container.h"

enum { START = 5, DATA = 6, END = 8, CREDIT = 11, CLOSE = 12 };

enum {
    HEAD_SIZE = 4,
    PAYLOAD_SIZE_MAX = 16 * 1024,
    /* A frame names its connection in one byte. */
    CONNECTION_COUNT_MAX = 256,
    /* A full backlog fails a non-blocking client. This is the kernel's limit. */
    BACKLOG = 4096,
    /* The same on every architecture. Older C libraries lack their names. */
    SYS_PIDFD_OPEN = 434,
    SYS_PIDFD_GETFD = 438,
};

/* In `home`: the supervisor's process id, and its descriptor of the listener. */
#define LISTENER "docker_listener"

struct connection {
    int fd; /* -1: this slot is free */
    bool may_read;
    char *response; /* the part of a response that is being written, or NULL */
    size_t size, written_size;
};

static struct connection *connections;

/* ---- in the supervisor */

bool mount_docker_socket(const char *path) {
    static struct sockaddr_un address = {.sun_family = AF_UNIX};
    if (!*address.sun_path) {
        /* Programs find their own container's id as `containers/ID/` in /proc/self/mountinfo. */
        const char *directory = formatted(RUNTIME "/containers/%s", read_file(home, "/container/docker_id", &(size_t){0}));
        make_directories(directory);
        snprintf(address.sun_path, sizeof address.sun_path, "%s/socket", directory);
        int listener = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
        if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, BACKLOG)) return false;
        /* A Compose file names the id that the group `docker` has on some other host. */
        if (chmod(address.sun_path, 0666)) return false;
        if (!write_text(in_home(LISTENER), formatted("%d %d", getpid(), listener))) return false;
    }
    return mount_file(address.sun_path, path);
}

/* ---- the relay; the node always reads, and sends whole frames, so standard input and output may block */

static int take_listener(void) {
    int supervisor, fd;
    const char *text = read_file(home, "/" LISTENER, &(size_t){0});
    if (!text || sscanf(text, "%d %d", &supervisor, &fd) != 2) return -1;
    return syscall(SYS_PIDFD_GETFD, syscall(SYS_PIDFD_OPEN, supervisor, 0), fd, 0);
}

static void send_frame(uint8_t kind, const struct connection *connection, const char *data, size_t size) {
    fwrite((uint8_t[]){kind, connection - connections, size >> 8, size}, 1, HEAD_SIZE, stdout);
    fwrite(data, 1, size, stdout);
    putchar('\n');
}

static bool read_exactly(void *data, size_t size) {
    for (ssize_t done = 0, piece; done < (ssize_t)size; done += piece)
        if ((piece = read(0, (char *)data + done, size - done)) <= 0) return false;
    return true;
}

static void drop_response(struct connection *connection) {
    free(connection->response);
    connection->response = NULL;
}

/* Returns whether the node is still there. */
static bool take_frame(void) {
    uint8_t head[HEAD_SIZE];
    if (!read_exactly(head, sizeof head)) return false;
    struct connection *connection = connections + head[1];
    size_t size = head[2] << 8 | head[3];
    char *data = malloc(size + 1);
    if (!data || !read_exactly(data, size + 1)) return false;
    if (head[0] == DATA) {
        connection->response = data;
        connection->size = size;
        connection->written_size = 0;
        return true;
    }
    free(data);
    connection->may_read = head[0] == CREDIT;
    if (head[0] == CLOSE) {
        shut(&connection->fd);
        drop_response(connection);
    }
    return true;
}

static void read_request(struct connection *connection) {
    char data[PAYLOAD_SIZE_MAX];
    ssize_t size = read(connection->fd, data, sizeof data);
    if (size < 0 && errno == EAGAIN) return;
    connection->may_read = false;
    send_frame(size > 0 ? DATA : END, connection, data, size > 0 ? size : 0);
}

static void write_response(struct connection *connection) {
    size_t left = connection->size - connection->written_size;
    ssize_t size = send(connection->fd, connection->response + connection->written_size, left, MSG_NOSIGNAL);
    if (size < 0 && errno == EAGAIN) return;
    if (size >= 0 && (connection->written_size += size) < connection->size) return;
    drop_response(connection);
    send_frame(size < 0 ? CLOSE : CREDIT, connection, "", 0);
}

static void accept_connection(int listener, struct connection *connection) {
    connection->fd = accept4(listener, NULL, NULL, SOCK_NONBLOCK);
    connection->may_read = connection->fd >= 0;
    if (connection->fd >= 0) send_frame(START, connection, "", 0);
}

int relay_docker_socket(void) {
    struct pollfd polls[CONNECTION_COUNT_MAX + 2], *node = polls + CONNECTION_COUNT_MAX, *arrivals = node + 1;
    int listener = take_listener();
    connections = calloc(CONNECTION_COUNT_MAX, sizeof *connections);
    if (listener < 0 || !connections) return 1;
    for (int i = 0; i < CONNECTION_COUNT_MAX; i++) connections[i].fd = -1;
    setvbuf(stdout, NULL, _IOFBF, 0);
    while (!fflush(stdout)) {
        struct connection *unused = NULL;
        for (int i = 0; i < CONNECTION_COUNT_MAX; i++) {
            short events = (connections[i].may_read ? POLLIN : 0) | (connections[i].response ? POLLOUT : 0);
            polls[i] = (struct pollfd){events ? connections[i].fd : -1, events, 0};
            if (connections[i].fd < 0) unused = connections + i;
        }
        *node = (struct pollfd){0, POLLIN, 0};
        *arrivals = (struct pollfd){unused ? listener : -1, POLLIN, 0};
        poll(polls, sizeof polls / sizeof *polls, -1);
        for (int i = 0; i < CONNECTION_COUNT_MAX; i++) {
            if (polls[i].revents && connections[i].response) write_response(connections + i);
            if (polls[i].revents && connections[i].may_read) read_request(connections + i);
        }
        if (node->revents && !take_frame()) break;
        if (arrivals->revents) accept_connection(listener, unused);
    }
    return 0;
}
