/* Gives the second network interface its addresses, routes and routing rules.
 *
 * The default route stays on eth0. Outside clients also arrive on eth1, with their own addresses, so rules send the replies to
 * a table whose default route is eth1. One process does it all by rtnetlink(7): busybox would need a fork for each step, and
 * cannot write rules that match ports. CONFIGURE_IPV4 in __init__.py repeats the IPv4 steps for a guest that is already running.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "agent.h"
#include "net/netlink.h"
#include "net/router.h"
#include "net/vpn/vpn.h"

/* From linux/if_addr.h and linux/rtnetlink.h. */
enum { NO_DUPLICATE_CHECK = 2, ADDRESS_LOCAL = 2, METRIC_MTU = 2 };
enum { REPLY_TABLE = 100, REPLY_PRIORITY = 1000, UDP_PRIORITY = 1001, RELAYED_PRIORITY = 1003, RULE_PORT_MAX = 65534 };
/* gluetun's rules begin at 98. */
enum { EARLY_REPLY_PRIORITY = 90 };
/* The interface allows more; see net/config/plan.py. */
enum { MESH_MTU = 1280 };

#define INTERFACE "eth1"
#define GATEWAY_4 "169.254.1.1"
#define GATEWAY_6 "fe80::1"
/* The gateway, the name server, and the address that stands for clients on the host. */
#define HOST_NETWORK_4 "169.254.1.0/24"
/* These stand for visitors from outside; see net/config/visitors.py. */
#define PLACEHOLDERS "192.88.99.0/24"

/* Without the flag, a service could not bind an IPv6 address until a background task of the kernel has run. */
static void add_address(struct prefix own) {
    struct {
        uint8_t family, length, flags, scope;
        uint32_t interface;
    } header = {own.family, own.length, NO_DUPLICATE_CHECK, .interface = interface_index(INTERFACE)};
    begin_request(NEW_ADDRESS, &header, sizeof header);
    add_attribute(ADDRESS_LOCAL, own.address, own.size);
    submit_request();
}

static void add_route(const char *destination, uint8_t table, const char *source, uint32_t mtu) {
    struct prefix to = parse_prefix(destination), via = parse_prefix(to.family == AF_INET ? GATEWAY_4 : GATEWAY_6);
    struct route route = {to.family, to.length, .table = table, .protocol = PROTOCOL_STATIC, .type = UNICAST};
    /* A VPN's firewall admits the networks that it finds without a gateway. A container's link has no ARP, and needs none. */
    bool has_gateway = !source || table != MAIN_TABLE;
    route.flags = has_gateway && to.family == AF_INET ? ON_LINK : 0;
    begin_request(NEW_ROUTE, &route, sizeof route);
    add_attribute(ROUTE_DESTINATION, to.address, to.size);
    if (has_gateway) add_attribute(ROUTE_GATEWAY, via.address, via.size);
    add_attribute(ROUTE_INTERFACE, &(uint32_t){interface_index(INTERFACE)}, 4);
    if (source) add_attribute(ROUTE_SOURCE, parse_prefix(source).address, to.size);
    if (mtu) {
        nest_attribute(ROUTE_METRICS, "", 0);
        add_attribute(METRIC_MTU, &mtu, sizeof mtu);
    }
    submit_request();
}

/* Send packets from `source` to the reply table; with a protocol, only those from these ports. */
static void add_rule(uint32_t priority, struct prefix source, uint8_t protocol, uint16_t first_port, uint16_t last_port) {
    struct route rule = {source.family, .source_length = source.length, .table = REPLY_TABLE, .type = TO_TABLE};
    begin_request(NEW_RULE, &rule, sizeof rule);
    add_attribute(RULE_PRIORITY, &priority, 4);
    if (source.length) add_attribute(RULE_SOURCE, source.address, source.size);
    if (protocol) {
        add_attribute(RULE_PROTOCOL, &protocol, 1);
        add_attribute(RULE_SOURCE_PORTS, (uint16_t[]){first_port, last_port}, 4);
    }
    submit_request();
}

void add_mesh_address(const char *address) {
    struct prefix own = parse_prefix(address);
    add_address(own);
    /* When no IPv6 route matches, the kernel picks a source address and looks again. A rule for the address alone would
     * therefore catch new connections to the IPv6 internet, which must fail at once. They have no source port yet. */
    add_rule(REPLY_PRIORITY, own, own.family == AF_INET6 ? IPPROTO_TCP : 0, 1, RULE_PORT_MAX);
}

void add_early_reply_rule(const char *address) { add_rule(EARLY_REPLY_PRIORITY, parse_prefix(address), 0, 0, 0); }

bool is_mesh_priority(uint32_t priority) {
    return priority == EARLY_REPLY_PRIORITY || (priority >= REPLY_PRIORITY && priority <= RELAYED_PRIORITY + 1);
}

/* A UDP server on the wildcard address replies without a source address. */
void add_mesh_udp_port(long port) {
    if (port <= RULE_PORT_MAX) add_rule(REPLY_PRIORITY, parse_prefix("::/0"), IPPROTO_UDP, port, port);
}

void add_mesh_routes(const char *range, const char *source, uint32_t mtu) {
    bool is_ipv6 = strchr(range, ':');
    add_route(range, MAIN_TABLE, source, mtu);
    add_route(is_ipv6 ? "::/0" : "0.0.0.0/0", REPLY_TABLE, source, mtu);
    if (is_ipv6) return;
    add_route(HOST_NETWORK_4, MAIN_TABLE, source, mtu);
    if (source) add_route(PLACEHOLDERS, MAIN_TABLE, source, mtu);
    /* A client of a port that is forwarded to eth0 must not pass for a VM. */
    write_text("/proc/sys/net/ipv4/conf/eth0/rp_filter", "1");
}

int join_mesh(void) {
    size_t size;
    char address[64], prefix[64], *ipv6 = read_file(home, "/vm/mesh", &size), *ipv4 = read_file(home, "/vm/mesh_ipv4", &size);
    open_netlink();
    if (!interface_index(INTERFACE)) return 0;
    /* Tells the host that this agent has the command `ports`. */
    symlink("agent", in_home("agent-ports"));
    /* The address is unique, so skip duplicate address detection. */
    write_text("/proc/sys/net/ipv6/conf/" INTERFACE "/accept_dad", "0");
    raise_interface(INTERFACE);
    if (ipv4 && sscanf(ipv4, "%63s %63s", address, prefix) == 2) {
        add_mesh_address(address);
        add_mesh_routes(prefix, NULL, MESH_MTU);
        if (is_forwarding_allowed()) {
            add_early_reply_rule(address);
            /* This route has no gateway, so a VPN's firewall admits what arrives for the address. */
            add_route(address, MAIN_TABLE, address, 0);
        }
        if (!netlink.failure) write_text(in_home("ipv4"), ipv4);
    }
    if (ipv6 && sscanf(ipv6, "%63s %63s", address, prefix) == 2) {
        add_mesh_address(address);
        add_mesh_routes(prefix, NULL, MESH_MTU);
        char *ports = read_file(home, "/vm/mesh_udp", &size);
        for (long port; ports && (port = strtol(ports, &ports, 10));) add_mesh_udp_port(port);
    }
    if (netlink.failure) printf("formation: the mesh interface is not fully configured: %s\n", strerror(netlink.failure));
    return netlink.failure != 0;
}

/* Route IPv4 datagrams from these ports to a prefix by the reply table. The rule without a prefix goes first, and keeps the
 * main table's routes other than the default. */
static void add_udp_rule(uint32_t priority, uint16_t first_port, uint16_t last_port, const char *prefix) {
    struct prefix to = *prefix ? parse_prefix(prefix) : (struct prefix){0};
    struct route rule = {AF_INET, to.length, .table = *prefix ? REPLY_TABLE : MAIN_TABLE, .type = TO_TABLE};
    begin_request(NEW_RULE, &rule, sizeof rule);
    add_attribute(RULE_PRIORITY, &(uint32_t){*prefix ? priority + 1 : priority}, 4);
    add_attribute(RULE_PROTOCOL, &(uint8_t){IPPROTO_UDP}, 1);
    add_attribute(RULE_SOURCE_PORTS, (uint16_t[]){first_port, last_port}, 4);
    if (to.length) add_attribute(RULE_DESTINATION, to.address, to.size);
    if (!*prefix) add_attribute(RULE_SUPPRESS_LENGTH, &(uint32_t){0}, 4);
    submit_request();
}

static void add_udp_rules(uint16_t port) {
    add_udp_rule(UDP_PRIORITY, port, port, "");
    add_udp_rule(UDP_PRIORITY, port, port, "0.0.0.0/0");
}

void add_relayed_udp_ports(uint16_t first, uint16_t last, const char *prefix) { add_udp_rule(RELAYED_PRIORITY, first, last, prefix); }

void remove_udp_rules(void) {
    netlink.is_deleting = true;
    for (uint32_t step = 0; step < 2; step++, netlink.failure = 0)
        while (!netlink.failure) {
            begin_request(NEW_RULE, &(struct route){AF_INET}, sizeof(struct route));
            add_attribute(RULE_PRIORITY, &(uint32_t){UDP_PRIORITY + step}, 4);
            add_attribute(RULE_PROTOCOL, &(uint8_t){IPPROTO_UDP}, 1);
            submit_request();
        }
    netlink.is_deleting = false;
}

enum { ON_ETH0 = 1, ON_OTHER_IPV4 = 2, ON_IPV6 = 4 };
/* How the kernel's tables end an address in 10.0.2.0/24. */
#define USER_MODE_DIGITS "02000A"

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
            else found |= !strcmp(ipv4 + 2, USER_MODE_DIGITS) ? ON_ETH0 : strcmp(ipv4, "0100007F") ? ON_OTHER_IPV4 : 0;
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
    open_netlink();
    if (strcmp(arguments[1], "keep")) remove_udp_rules();
    snprintf(own, sizeof own, "%s ", arguments[0]);
    if (!starts_with(in_home("ipv4"), own)) return puts("it does not have its mesh address"), remove_udp_rules(), 1;
    /* The replies of a container or nested VM are routed by its own address, so they would leave through eth0. */
    bool forwards = is_forwarding_allowed() ? has_added_interface() : starts_with("/proc/sys/net/ipv4/ip_forward", "1");
    if (forwards) return puts("it forwards packets"), remove_udp_rules(), 1;
    for (char **each = arguments + 2; *each && sscanf(*each, "%3[a-z]:%u", transport, &port) == 2; each++) {
        int found = listeners_of(transport, port);
        if (found == ON_ETH0) return printf("port %u listens only on eth0\n", port), remove_udp_rules(), 1;
        has_ipv6 &= !found || (found & ON_IPV6);
    }
    for (char **each = arguments + 2; routes_udp && *each; each++)
        if (sscanf(*each, "udp:%u", &port) == 1) {
            if (port > RULE_PORT_MAX) netlink.failure = ERANGE;
            else add_udp_rules(port);
        }
    if (netlink.failure) return printf("cannot add a routing rule: %s\n", strerror(netlink.failure)), remove_udp_rules(), 1;
    puts(has_ipv6 ? "ipv4 ipv6" : "ipv4");
    return 0;
}
