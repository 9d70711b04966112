/* See netlink.h. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <net/if.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>

#include "../agent.h"
#include "netlink.h"

enum { REQUEST_ACK = 5, CREATE_EXCLUSIVE = 0x600 };
/* The largest and deepest request creates a veth pair. */
enum { BODY_SIZE_MAX = 256, DEPTH_MAX = 3 };

struct netlink netlink = {.fd = -1};

static struct {
    uint32_t size;
    uint16_t type, flags;
    uint32_t sequence, port;
    uint8_t body[BODY_SIZE_MAX];
} message;
static uint32_t nested_at[DEPTH_MAX], depth;

void open_netlink(void) {
    shut(&netlink.fd);
    netlink.fd = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, 0);
}

struct prefix parse_prefix(const char *text) {
    char address[INET6_ADDRSTRLEN];
    size_t end = strcspn(text, "/");
    snprintf(address, sizeof address, "%.*s", (int)end, text);
    struct prefix found = strchr(address, ':') ? (struct prefix){AF_INET6, 16} : (struct prefix){AF_INET, 4};
    found.length = text[end] ? atoi(text + end + 1) : found.size * 8;
    if (inet_pton(found.family, address, found.address) != 1) netlink.failure = EINVAL;
    return found;
}

static struct ifreq request_for(const char *name) {
    struct ifreq request = {0};
    snprintf(request.ifr_name, sizeof request.ifr_name, "%s", name);
    return request;
}

uint32_t interface_index(const char *name) {
    struct ifreq request = request_for(name);
    return ioctl(netlink.fd, SIOCGIFINDEX, &request) ? 0 : request.ifr_ifindex;
}

bool raise_interface(const char *name) {
    struct ifreq request = request_for(name);
    ioctl(netlink.fd, SIOCGIFFLAGS, &request);
    request.ifr_flags |= IFF_UP;
    if (!ioctl(netlink.fd, SIOCSIFFLAGS, &request)) return true;
    netlink.failure = errno;
    return false;
}

/* The padding to a multiple of four stays zero. */
static void append(const void *data, size_t size) {
    if (message.size + size > sizeof message) abort();
    memcpy((uint8_t *)&message + message.size, data, size);
    message.size += (size + 3) & ~3u;
}

void begin_request(uint16_t type, const void *header, size_t size) {
    memset(&message, 0, sizeof message);
    message.size = sizeof message - sizeof message.body;
    /* Each RTM_DEL constant follows its RTM_NEW. */
    message.type = netlink.is_deleting ? type + 1 : type;
    message.flags = netlink.is_deleting ? REQUEST_ACK : REQUEST_ACK | CREATE_EXCLUSIVE;
    append(header, size);
}

void add_attribute(uint16_t type, const void *data, size_t size) {
    append((uint16_t[]){4 + size, type}, 4);
    append(data, size);
}

void nest_attribute(uint16_t type, const void *header, size_t size) {
    nested_at[depth++] = message.size;
    add_attribute(type, header, size);
}

void submit_request(void) {
    /* A header of four words, then the negated error number. */
    int32_t response[64];
    while (depth) {
        uint32_t at = nested_at[--depth];
        memcpy((uint8_t *)&message + at, &(uint16_t){message.size - at}, sizeof(uint16_t));
    }
    if (send(netlink.fd, &message, message.size, 0) < 0 || recv(netlink.fd, response, sizeof response, 0) < 0)
        netlink.failure = errno;
    else if (response[4] && response[4] != -EEXIST)
        netlink.failure = -response[4];
}
