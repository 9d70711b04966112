/* `agent connect PORT [PATH [HOST]]`: checks that a guest's port accepts connections and, with PATH, that an HTTP request gets a
 * status below 400. On failure it prints the reason and returns 1. With HOST, it prints every status line.
 *
 * This is built in because an image may have no client, and busybox's static one crashes in the C library's name lookup. */
#define _GNU_SOURCE
#include <arpa/inet.h>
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

static int ask(int fd, const char *port, const char *path, const char *host) {
    char line[LINE_SIZE_MAX + 1] = "";
    size_t size = 0;
    dprintf(fd, "GET %s HTTP/1.0\r\nHost: %s\r\nConnection: close\r\n\r\n", path, host ? host : formatted("127.0.0.1:%s", port));
    for (ssize_t got; !strchr(line, '\n') && size < LINE_SIZE_MAX; line[size += got] = 0)
        if ((got = read(fd, line + size, LINE_SIZE_MAX - size)) <= 0) break;
    int status = 0;
    if (sscanf(line, "HTTP/%*d.%*d %d", &status) != 1) return refuse(port, "no HTTP response");
    line[strcspn(line, "\r\n")] = 0;
    if (host || status >= STATUS_BAD) printf("port %s: %s\n", port, line);
    return status >= STATUS_BAD;
}

static int open_connection(const char *address, const char *port) {
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    struct sockaddr_in to = {.sin_family = AF_INET, .sin_port = htons(atoi(port)), .sin_addr = {inet_addr(address)}};
    return fd < 0 || connect(fd, (struct sockaddr *)&to, sizeof to) ? -1 : fd;
}

int connect_to(const char *port, const char *path, const char *host) {
    int fd = open_connection("127.0.0.1", port);
    /* A service may listen only on the address of its hostname. */
    for (const char **name = (const char *[]){"/vm/mesh_ipv4", "/vm/address", NULL}; host && fd < 0 && *name; name++) {
        char *text = read_file(home, *name, &(size_t){0});
        if (text && *text) fd = open_connection(strsep(&text, " \n"), port);
    }
    if (fd < 0) return refuse(port, strerror(errno));
    return path ? ask(fd, port, path, host) : 0;
}
