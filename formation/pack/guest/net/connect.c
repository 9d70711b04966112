/* `agent connect PORT [PATH]`: checks that a port in the guest accepts connections and, with PATH, that an HTTP request gets a
 * status below 400. On failure it prints the reason and returns 1.
 *
 * This is built in because an image may have no client, and busybox's static one crashes in the C library's name lookup. */
#define _GNU_SOURCE
#include <errno.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "../agent.h"

enum { LINE_SIZE_MAX = 256, STATUS_BAD = 400 };

static int refuse(const char *port, const char *why) {
    printf("port %s: %s\n", port, why);
    return 1;
}

static int ask(int fd, const char *port, const char *path) {
    char line[LINE_SIZE_MAX + 1] = "";
    size_t size = 0;
    dprintf(fd, "GET %s HTTP/1.0\r\nHost: 127.0.0.1:%s\r\nConnection: close\r\n\r\n", path, port);
    for (ssize_t got; !strchr(line, '\n') && size < LINE_SIZE_MAX; line[size += got] = 0)
        if ((got = read(fd, line + size, LINE_SIZE_MAX - size)) <= 0) break;
    int status = 0;
    if (sscanf(line, "HTTP/%*d.%*d %d", &status) != 1) return refuse(port, "no HTTP response");
    line[strcspn(line, "\r\n")] = 0;
    return status < STATUS_BAD ? 0 : refuse(port, line);
}

int connect_to(const char *port, const char *path) {
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    struct sockaddr_in to = {.sin_family = AF_INET, .sin_port = htons(atoi(port)), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    if (fd < 0 || connect(fd, (struct sockaddr *)&to, sizeof to)) return refuse(port, strerror(errno));
    return path ? ask(fd, port, path) : 0;
}
