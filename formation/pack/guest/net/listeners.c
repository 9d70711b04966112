/* Lists the guest's listening sockets for `formation net why`: the line `listeners`, and then for each socket
 *   listener TRANSPORT PORT ADDRESS
 * An IPv6 socket on `::` that also accepts IPv4 is listed a second time, with `0.0.0.0`. So is a service's socket on its
 * first interface, with the mesh address that it serves too.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "router.h"
#include "sockets.h"

/* No service binds this address, so only a socket on all IPv4 addresses conflicts with it. */
#define PROBE_ADDRESS "127.0.0.12"

/* The kernel's tables do not show IPV6_V6ONLY. */
static bool accepts_ipv4(int type, unsigned port) {
    struct sockaddr_in place = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {inet_addr(PROBE_ADDRESS)}};
    int fd = socket(AF_INET, type, 0);
    bool is_taken = bind(fd, (struct sockaddr *)&place, sizeof place) && errno == EADDRINUSE;
    close(fd);
    return is_taken;
}

static void print_shared(const char *transport, unsigned port, uint32_t address) {
    if (shared_address() && address == configured_address("/vm/address"))
        printf("listener %s %u %s\n", transport, port, inet_ntoa((struct in_addr){shared_address()}));
}

static void print_table(const char *path, int family, int type) {
    const char *transport = type == SOCK_STREAM ? "tcp" : "udp";
    char line[256], digits[33], text[INET6_ADDRSTRLEN];
    unsigned port, state, left = TABLE_ROW_COUNT_MAX;
    FILE *file = fopen(path, "re");
    while (file && left && fgets(line, sizeof line, file)) {
        uint32_t address[4] = {0};
        if (sscanf(line, " %*d: %32[0-9A-F]:%x %*s %x", digits, &port, &state) != 3) continue;
        /* The kernel lists the listening TCP sockets first. */
        if (type == SOCK_STREAM && state != TCP_LISTEN_STATE) break;
        if (type == SOCK_DGRAM && state != UDP_UNCONNECTED_STATE) continue;
        sscanf(digits, "%8x%8x%8x%8x", address, address + 1, address + 2, address + 3);
        printf("listener %s %u %s\n", transport, port, inet_ntop(family, address, text, sizeof text));
        if (!strcmp(text, "::") && accepts_ipv4(type, port)) printf("listener %s %u 0.0.0.0\n", transport, port);
        print_shared(transport, port, address[is_mapped(address) ? 3 : 0]);
        left--;
    }
    if (file) fclose(file);
}

void print_listeners(void) {
    puts("listeners");
    print_table("/proc/net/tcp", AF_INET, SOCK_STREAM);
    print_table("/proc/net/tcp6", AF_INET6, SOCK_STREAM);
    print_table("/proc/net/udp", AF_INET, SOCK_DGRAM);
    print_table("/proc/net/udp6", AF_INET6, SOCK_DGRAM);
}
