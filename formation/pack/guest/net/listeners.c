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

enum {
    /* For each table. A media server opens many UDP ports. */
    LISTENER_COUNT_MAX = 1000,
    TCP_ESTABLISHED_STATE = 0x01,
    TCP_LISTEN_STATE = 0x0A,
    UDP_UNCONNECTED_STATE = 0x07,
};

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

static bool is_mapped(const uint32_t address[4]) { return !address[0] && !address[1] && address[2] == htonl(0xFFFF); }

static void print_shared(const char *transport, unsigned port, uint32_t address) {
    if (shared_address() && address == configured_address("/vm/address"))
        printf("listener %s %u %s\n", transport, port, inet_ntoa((struct in_addr){shared_address()}));
}

static void print_table(const char *path, int family, int type) {
    const char *transport = type == SOCK_STREAM ? "tcp" : "udp";
    char line[256], digits[33], text[INET6_ADDRSTRLEN];
    unsigned port, state, left = LISTENER_COUNT_MAX;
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

static unsigned long sum_inodes(const char *path, uint32_t wanted) {
    char line[256], digits[33];
    unsigned long inode, sum = 0;
    FILE *file = fopen(path, "re");
    for (unsigned state, left = LISTENER_COUNT_MAX; file && left && fgets(line, sizeof line, file); left--) {
        uint32_t address[4] = {0};
        if (sscanf(line, " %*d: %32[0-9A-F]:%*x %*s %x %*s %*s %*s %*s %*s %lu", digits, &state, &inode) != 3) continue;
        sscanf(digits, "%8x%8x%8x%8x", address, address + 1, address + 2, address + 3);
        if (state == UDP_UNCONNECTED_STATE && address[is_mapped(address) ? 3 : 0] == wanted) sum += inode;
    }
    if (file) fclose(file);
    return sum;
}

unsigned long identify_udp_sockets(uint32_t address) {
    return sum_inodes("/proc/net/udp", address) + sum_inodes("/proc/net/udp6", address);
}

static void find_clients_in(const char *path, int family, void (*found)(const char *address)) {
    char line[256], digits[33], text[INET6_ADDRSTRLEN];
    uint8_t served[(UINT16_MAX + 1) / 8] = {0};
    unsigned port, state;
    FILE *file = fopen(path, "re");
    while (file && fgets(line, sizeof line, file)) {
        uint32_t address[4] = {0};
        if (sscanf(line, " %*d: %*[0-9A-F]:%4x %32[0-9A-F]:%*x %x", &port, digits, &state) != 3) continue;
        if (state == TCP_LISTEN_STATE) served[port / 8] |= 1 << port % 8;
        if (state != TCP_ESTABLISHED_STATE || !(served[port / 8] & 1 << port % 8)) continue;
        sscanf(digits, "%8x%8x%8x%8x", address, address + 1, address + 2, address + 3);
        inet_ntop(is_mapped(address) ? AF_INET : family, is_mapped(address) ? address + 3 : address, text, sizeof text);
        if (strcmp(text, "::1") && strncmp(text, "127.", 4)) found(text);
    }
    if (file) fclose(file);
}

void find_clients(void (*found)(const char *address)) {
    find_clients_in("/proc/net/tcp", AF_INET, found);
    find_clients_in("/proc/net/tcp6", AF_INET6, found);
}
