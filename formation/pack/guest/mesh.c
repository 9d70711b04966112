/* Gives the second network interface its addresses, routes and routing rules.
 *
 * The default route stays on eth0. Outside clients also arrive on eth1, with their own addresses, so rules send the replies to
 * a table whose default route is eth1. One process does it all by rtnetlink(7): busybox would need a fork for each step, and
 * cannot write rules that match ports. CONFIGURE_IPV4 in __init__.py repeats the IPv4 steps for a guest that is already running.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <net/if.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <unistd.h>

#include "agent.h"

/* From linux/rtnetlink.h and linux/fib_rules.h, which musl does not ship. */
enum { NEW_ADDRESS = 20, NEW_ROUTE = 24, NEW_RULE = 32, DELETE_RULE = 33, REQUEST_ACK = 5, REQUEST_ACK_CREATE = 0x405 };
enum { NO_DUPLICATE_CHECK = 2, ADDRESS_LOCAL = 2, ROUTE_DESTINATION = 1, ROUTE_INTERFACE = 4, ROUTE_GATEWAY = 5 };
enum { RULE_SOURCE = 2, RULE_PRIORITY = 6, RULE_SUPPRESS_LENGTH = 14, RULE_PROTOCOL = 22, RULE_SOURCE_PORTS = 23 };
enum { MAIN_TABLE = 254, PROTOCOL_STATIC = 4, UNICAST = 1, TO_TABLE = 1, ON_LINK = 4 };

enum { REPLY_TABLE = 100, REPLY_PRIORITY = 1000, UDP_PRIORITY = 1001, RULE_PORT_MAX = 65534 };

#define INTERFACE "eth1"
#define GATEWAY_4 "169.254.1.1"
#define GATEWAY_6 "fe80::1"
/* The gateway, the name server, and the address that stands for clients on the host. */
#define HOST_NETWORK_4 "169.254.1.0/24"

struct prefix {
    uint8_t family, size, length, address[16];
};

/* The fixed part of a route; a rule's has the same layout. */
struct route {
    uint8_t family, destination_length, source_length, tos, table, protocol, scope, type;
    uint32_t flags;
};

static struct {
    uint32_t size;
    uint16_t type, flags;
    uint32_t sequence, port;
    uint8_t body[128];
} message;
static int netlink, failure;
static uint32_t interface;

/* Parse `ADDRESS` or `ADDRESS/LENGTH`. */
static struct prefix parse(const char *text) {
    char address[INET6_ADDRSTRLEN];
    size_t end = strcspn(text, "/");
    snprintf(address, sizeof address, "%.*s", (int)end, text);
    struct prefix found = strchr(address, ':') ? (struct prefix){AF_INET6, 16} : (struct prefix){AF_INET, 4};
    found.length = text[end] ? atoi(text + end + 1) : found.size * 8;
    if (inet_pton(found.family, address, found.address) != 1) failure = EINVAL;
    return found;
}

/* Every size here is a multiple of four, except that of a protocol number, whose padding stays zero. */
static void append(const void *data, size_t size) {
    memcpy((uint8_t *)&message + message.size, data, size);
    message.size += (size + 3) & ~3u;
}

static void begin(uint16_t type, const void *header, size_t size) {
    memset(&message, 0, sizeof message);
    message.size = sizeof message - sizeof message.body, message.type = type, message.flags = REQUEST_ACK_CREATE;
    append(header, size);
}

static void attribute(uint16_t type, const void *data, size_t size) {
    append((uint16_t[]){4 + size, type}, 4);
    append(data, size);
}

static void submit(void) {
    /* A header of four words, then the negated error number. */
    int32_t response[64];
    if (send(netlink, &message, message.size, 0) < 0 || recv(netlink, response, sizeof response, 0) < 0) failure = errno;
    else if (response[4]) failure = -response[4];
}

/* Without the flag, a service could not bind an IPv6 address until a background task of the kernel has run. */
static void add_address(struct prefix own) {
    begin(NEW_ADDRESS, (uint8_t[4]){own.family, own.length, NO_DUPLICATE_CHECK}, 4);
    append(&interface, sizeof interface);
    attribute(ADDRESS_LOCAL, own.address, own.size);
    submit();
}

static void add_route(const char *destination, const char *gateway, uint8_t table) {
    struct prefix to = parse(destination), via = parse(gateway);
    struct route route = {to.family, to.length, .table = table, .protocol = PROTOCOL_STATIC, .type = UNICAST};
    route.flags = to.family == AF_INET ? ON_LINK : 0;
    begin(NEW_ROUTE, &route, sizeof route);
    attribute(ROUTE_DESTINATION, to.address, to.size);
    attribute(ROUTE_GATEWAY, via.address, via.size);
    attribute(ROUTE_INTERFACE, &interface, sizeof interface);
    submit();
}

/* Send packets from `source` to the reply table; with a protocol, only those from these ports. */
static void add_rule(struct prefix source, uint8_t protocol, uint16_t first_port, uint16_t last_port) {
    struct route rule = {source.family, .source_length = source.length, .table = REPLY_TABLE, .type = TO_TABLE};
    begin(NEW_RULE, &rule, sizeof rule);
    attribute(RULE_PRIORITY, &(uint32_t){REPLY_PRIORITY}, 4);
    if (source.length) attribute(RULE_SOURCE, source.address, source.size);
    if (protocol) {
        attribute(RULE_PROTOCOL, &protocol, 1);
        attribute(RULE_SOURCE_PORTS, (uint16_t[]){first_port, last_port}, 4);
    }
    submit();
}

static void bring_up(void) {
    struct ifreq request = {.ifr_name = INTERFACE};
    /* The address is unique, so skip duplicate address detection. */
    write_text("/proc/sys/net/ipv6/conf/" INTERFACE "/accept_dad", "0");
    ioctl(netlink, SIOCGIFFLAGS, &request);
    request.ifr_flags |= IFF_UP;
    if (ioctl(netlink, SIOCSIFFLAGS, &request)) failure = errno;
}

static void set_up_ipv6(const char *address, const char *prefix) {
    size_t size;
    add_address(parse(address));
    add_route(prefix, GATEWAY_6, MAIN_TABLE);
    add_route("::/0", GATEWAY_6, REPLY_TABLE);
    /* When no route matches, the kernel picks a source address and looks again. A rule for the address alone would therefore
     * catch new connections to the IPv6 internet, which must fail at once. They have no source port yet. */
    add_rule(parse(address), IPPROTO_TCP, 1, RULE_PORT_MAX);
    /* A UDP server on the wildcard address replies without a source address. */
    char *ports = read_file(home, "/vm/mesh_udp", &size);
    for (long port; ports && (port = strtol(ports, &ports, 10));)
        if (port <= RULE_PORT_MAX) add_rule(parse("::/0"), IPPROTO_UDP, port, port);
}

static void set_up_ipv4(const char *address, const char *range) {
    add_address(parse(address));
    add_route(range, GATEWAY_4, MAIN_TABLE);
    add_route(HOST_NETWORK_4, GATEWAY_4, MAIN_TABLE);
    add_route("0.0.0.0/0", GATEWAY_4, REPLY_TABLE);
    add_rule(parse(address), 0, 0, 0);
    /* A client of a port that is forwarded to eth0 must not pass for a VM. */
    write_text("/proc/sys/net/ipv4/conf/eth0/rp_filter", "1");
}

int join_mesh(void) {
    size_t size;
    char address[64], prefix[64], *ipv6 = read_file(home, "/vm/mesh", &size), *ipv4 = read_file(home, "/vm/mesh_ipv4", &size);
    if (!(interface = if_nametoindex(INTERFACE))) return 0;
    netlink = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, 0);
    /* Tells the host that this agent has the command `ports`. */
    symlink("agent", in_home("agent-ports"));
    bring_up();
    if (ipv4 && sscanf(ipv4, "%63s %63s", address, prefix) == 2) {
        set_up_ipv4(address, prefix);
        if (!failure) write_text(in_home("ipv4"), ipv4);
    }
    if (ipv6 && sscanf(ipv6, "%63s %63s", address, prefix) == 2) set_up_ipv6(address, prefix);
    if (failure) printf("formation: the mesh interface is not fully configured: %s\n", strerror(failure));
    return failure != 0;
}

/* Route IPv4 datagrams from a port like other packets, except that the reply table replaces the default route. */
static void add_udp_rules(uint16_t port) {
    for (uint32_t step = 0; step < 2; step++) {
        struct route rule = {AF_INET, .table = step ? REPLY_TABLE : MAIN_TABLE, .type = TO_TABLE};
        begin(NEW_RULE, &rule, sizeof rule);
        attribute(RULE_PRIORITY, &(uint32_t){UDP_PRIORITY + step}, 4);
        attribute(RULE_PROTOCOL, &(uint8_t){IPPROTO_UDP}, 1);
        attribute(RULE_SOURCE_PORTS, (uint16_t[]){port, port}, 4);
        if (!step) attribute(RULE_SUPPRESS_LENGTH, &(uint32_t){0}, 4);
        submit();
    }
}

static void remove_udp_rules(void) {
    for (uint32_t step = 0; step < 2; step++, failure = 0)
        while (!failure) {
            begin(DELETE_RULE, &(struct route){AF_INET}, sizeof(struct route));
            message.flags = REQUEST_ACK;
            attribute(RULE_PRIORITY, &(uint32_t){UDP_PRIORITY + step}, 4);
            attribute(RULE_PROTOCOL, &(uint8_t){IPPROTO_UDP}, 1);
            submit();
        }
}

enum { ON_ETH0 = 1, ON_OTHER_IPV4 = 2, ON_IPV6 = 4 };

/* Return where a port listens, apart from the loopback interface. */
static int listeners_of(const char *transport, unsigned port) {
    char path[32], line[256], address[33];
    unsigned local_port, remote_port;
    int found = 0;
    for (int is_ipv6 = 0; is_ipv6 < 2; is_ipv6++) {
        snprintf(path, sizeof path, "/proc/net/%s%s", transport, is_ipv6 ? "6" : "");
        FILE *file = fopen(path, "re");
        while (file && fgets(line, sizeof line, file)) {
            if (sscanf(line, " %*d: %32[0-9A-F]:%x %*[0-9A-F]:%x", address, &local_port, &remote_port) != 3) continue;
            /* The kernel lists the listening TCP sockets first. */
            if (remote_port && *transport == 't') break;
            if (remote_port || local_port != port) continue;
            /* Java binds an IPv4 address with an IPv6 socket. */
            const char *ipv4 = !is_ipv6 ? address : !strncmp(address, "0000000000000000FFFF0000", 24) ? address + 24 : NULL;
            if (!ipv4) found |= strcmp(address, "00000000000000000000000001000000") ? ON_IPV6 : 0;
            else found |= !strcmp(ipv4, "0F02000A") ? ON_ETH0 : strcmp(ipv4, "0100007F") ? ON_OTHER_IPV4 : 0;
        }
        if (file) fclose(file);
    }
    return found;
}

static bool starts_with(const char *path, const char *text) {
    char content[64] = "";
    FILE *file = fopen(path, "re");
    if (file) fgets(content, sizeof content, file), fclose(file);
    return !strncmp(content, text, strlen(text));
}

/* `agent ports HOME ADDRESS ROUTES_UDP TRANSPORT:PORT...`: answers whether the published ports can be served on eth1.
 *
 * A UDP server on the wildcard address replies without a source address, so only a rule for its port can send the reply to
 * eth1. The rule must not exist on a node that forwards the port to eth0, so each node sets or withdraws it.
 * ROUTES_UDP is 1, 0, or `keep` for a repeated check.
 */
int answer_ports(char **arguments) {
    char transport[4], own[64];
    unsigned port;
    bool has_ipv6 = true, routes_udp = !strcmp(arguments[1], "1");
    netlink = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, 0);
    if (strcmp(arguments[1], "keep")) remove_udp_rules();
    snprintf(own, sizeof own, "%s ", arguments[0]);
    if (!starts_with(in_home("ipv4"), own)) return puts("it does not have its mesh address"), remove_udp_rules(), 1;
    /* The replies of a container or nested VM are routed by its own address, so they would leave through eth0. */
    if (starts_with("/proc/sys/net/ipv4/ip_forward", "1")) return puts("it forwards packets"), remove_udp_rules(), 1;
    for (char **each = arguments + 2; *each && sscanf(*each, "%3[a-z]:%u", transport, &port) == 2; each++) {
        int found = listeners_of(transport, port);
        if (found == ON_ETH0) return printf("port %u listens only on eth0\n", port), remove_udp_rules(), 1;
        has_ipv6 &= !found || (found & ON_IPV6);
    }
    for (char **each = arguments + 2; routes_udp && *each; each++)
        if (sscanf(*each, "udp:%u", &port) == 1) {
            if (port > RULE_PORT_MAX) failure = ERANGE;
            else add_udp_rules(port);
        }
    if (failure) return printf("cannot add a routing rule: %s\n", strerror(failure)), remove_udp_rules(), 1;
    puts(has_ipv6 ? "ipv4 ipv6" : "ipv4");
    return 0;
}
