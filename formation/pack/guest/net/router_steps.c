/* Carries out or undoes one line of the router's plan: `KIND NUMBER WORD...`. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/ether.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lan/lan.h"
#include "netlink.h"
#include "router.h"
#include "vpn/vpn.h"

/* From linux/neighbour.h and linux/fib_rules.h. */
enum { NEIGHBOUR_ADDRESS = 1, NEIGHBOUR_MAC = 2, PERMANENT = 0x80, PROXY = 8, INVERTED = 2 };
enum { EXEMPT_PRIORITY = 80, OFFLINE_PRIORITY = 90, LOOKUP_PRIORITY = 100, DROP_PRIORITY = 200 };

struct step {
    char kind[16];
    uint32_t number;
    char words[3][64];
    /* All words, of any number and length. */
    const char *rest;
};

static void check(bool has_succeeded) {
    if (!has_succeeded) netlink.failure = errno;
}

static void drop_other_packets(uint8_t family) {
    begin_request(NEW_RULE, &(struct route){family, .type = BLACKHOLE, .flags = INVERTED}, sizeof(struct route));
    add_attribute(RULE_PRIORITY, &(uint32_t){DROP_PRIORITY}, 4);
    add_attribute(RULE_INPUT, "lo", sizeof "lo");
    submit_request();
}

static void set_router(const struct step *step) {
    drop_other_packets(AF_INET);
    drop_other_packets(AF_INET6);
    if (netlink.failure) return;
    check(write_text("/proc/sys/net/ipv4/ip_forward", "1"));
    check(set_interface_option("ipv6", "all", "forwarding", "1"));
    check(set_interface_option("ipv6", "all", "proxy_ndp", "1"));
    check(set_interface_option("ipv6", "default", "addr_gen_mode", "1"));
    /* A client of a published port must not pass for a container. */
    check(set_interface_option("ipv4", "eth0", "rp_filter", "1"));
}

static void set_handshake(const struct step *step) {
    if (!netlink.is_deleting) check(send_syn_ack_once(inet_addr(PRIVATE_RANGE), inet_addr(PRIVATE_MASK)));
}

static void set_namespace(const struct step *step) {
    bool is_wanted = !netlink.is_deleting;
    destroy_namespace(step->number);
    if (is_wanted) check(create_namespace(step->number, step->words[0]));
}

static void set_address(const struct step *step) { add_mesh_address(step->words[0]); }

static void set_ipv4(const struct step *step) {
    for (const char **name = (const char *[]){"eth0", "eth1", NULL}; *name; name++)
        set_interface_option("ipv6", *name, "disable_ipv6", netlink.is_deleting ? "0" : "1");
}

static void set_udp(const struct step *step) { add_mesh_udp_port(atoi(step->words[0])); }

static void set_forwarding(const struct step *step) {
    allow_forwarding();
    if (*step->words[0]) add_early_reply_rule(step->words[0]);
}

static void set_fixed(const struct step *step) { add_fixed_address(step->words[0]); }

static void set_peer(const struct step *step) { add_peer_route(step->words[0], step->words[1]); }

static void set_file(const struct step *step) {
    unlink(in_home(step->kind));
    if (!netlink.is_deleting) check(write_text(in_home(step->kind), step->rest));
}

static void set_replies(const struct step *step) {
    add_relayed_udp_ports(atoi(step->words[0]), atoi(step->words[1]), step->words[2]);
}

static void set_range(const struct step *step) {
    const char *range = step->words[0], *source = step->words[1];
    add_mesh_routes(range, source, atoi(step->words[2]));
    if (strchr(range, ':')) return;
    /* For `answer_ports` and the name server. */
    char line[sizeof step->words];
    snprintf(line, sizeof line, "%s %s\n", source, range);
    for (const char **name = (const char *[]){"ipv4", "vm/mesh_ipv4", NULL}; *name; name++) {
        unlink(in_home(*name));
        if (!netlink.is_deleting) check(write_text(in_home(*name), line));
    }
}

static void set_route(const struct step *step) {
    const char *interface = step->words[1], *gateway = step->words[2];
    struct prefix to = parse_prefix(step->words[0]);
    struct route route = {to.family, to.length, .protocol = PROTOCOL_STATIC, .type = *interface ? UNICAST : BLACKHOLE};
    route.flags = *gateway && to.family == AF_INET ? ON_LINK : 0;
    begin_request(NEW_ROUTE, &route, sizeof route);
    add_attribute(ROUTE_TABLE, &step->number, 4);
    add_attribute(ROUTE_DESTINATION, to.address, to.size);
    if (*interface) add_attribute(ROUTE_INTERFACE, &(uint32_t){interface_index(interface)}, 4);
    if (*gateway) add_attribute(ROUTE_GATEWAY, parse_prefix(gateway).address, to.size);
    submit_request();
}

static void set_rule(const struct step *step) {
    struct prefix from = parse_prefix(step->words[0]);
    begin_request(NEW_RULE, &(struct route){from.family, .source_length = from.length, .type = TO_TABLE}, sizeof(struct route));
    add_attribute(RULE_PRIORITY, &(uint32_t){LOOKUP_PRIORITY}, 4);
    add_attribute(RULE_TABLE, &step->number, 4);
    add_attribute(RULE_INPUT, step->words[1], strlen(step->words[1]) + 1);
    if (from.length) add_attribute(RULE_SOURCE, from.address, from.size);
    submit_request();
}

/* libslirp carries no other protocols. A rule for all would also apply to the check of an ARP request's reverse path. */
static void set_offline(const struct step *step) {
    for (const uint8_t *protocol = (const uint8_t[]){IPPROTO_TCP, IPPROTO_UDP, IPPROTO_ICMP, 0}; *protocol; protocol++) {
        begin_request(NEW_RULE, &(struct route){AF_INET, .type = PROHIBIT}, sizeof(struct route));
        add_attribute(RULE_PRIORITY, &(uint32_t){OFFLINE_PRIORITY}, 4);
        add_attribute(RULE_INPUT, step->words[0], strlen(step->words[0]) + 1);
        add_attribute(RULE_PROTOCOL, protocol, 1);
        submit_request();
    }
    /* By default, the kernel reports only one error a second, and other connections would wait. */
    write_text("/proc/sys/net/ipv4/route/error_cost", "0");
    write_text("/proc/sys/net/ipv4/icmp_ratelimit", "0");
}

static void set_exempt(const struct step *step) {
    uint16_t port = strchr(step->words[2], '/') ? 0 : atoi(step->words[2]);
    struct prefix from = parse_prefix(step->words[0]), to = port ? (struct prefix){0} : parse_prefix(step->words[2]);
    begin_request(NEW_RULE, &(struct route){AF_INET, to.length, from.length, .type = TO_TABLE}, sizeof(struct route));
    add_attribute(RULE_PRIORITY, &(uint32_t){EXEMPT_PRIORITY}, 4);
    add_attribute(RULE_TABLE, &step->number, 4);
    add_attribute(RULE_INPUT, step->words[1], strlen(step->words[1]) + 1);
    add_attribute(RULE_SOURCE, from.address, from.size);
    if (port) {
        add_attribute(RULE_PROTOCOL, &(uint8_t){IPPROTO_TCP}, 1);
        add_attribute(RULE_SOURCE_PORTS, (uint16_t[]){port, port}, 4);
    } else {
        add_attribute(RULE_DESTINATION, to.address, to.size);
    }
    submit_request();
}

static void set_neighbour(const struct step *step) {
    const char *interface = step->words[1];
    const struct ether_addr *mac = *step->words[2] ? ether_aton(step->words[2]) : NULL;
    struct prefix neighbour = parse_prefix(step->words[0]);
    struct {
        uint8_t family, padding[3];
        uint32_t index;
        uint16_t state;
        uint8_t flags, type;
    } header = {neighbour.family, .index = interface_index(interface), .state = PERMANENT, .flags = mac ? 0 : PROXY};
    begin_request(NEW_NEIGHBOUR, &header, sizeof header);
    add_attribute(NEIGHBOUR_ADDRESS, neighbour.address, neighbour.size);
    if (mac) add_attribute(NEIGHBOUR_MAC, mac, sizeof *mac);
    submit_request();
    /* The kernel would wait up to 0.8 s before it answers for another machine. */
    char path[128];
    snprintf(path, sizeof path, "/proc/sys/net/ipv%d/neigh/%s/proxy_delay", neighbour.family == AF_INET ? 4 : 6, interface);
    check(write_text(path, "0"));
}

/* A failure must not keep the other containers from starting. The node notices the missing address. */
static void set_lan(const struct step *step) {
    set_lan_link(step->number, step->rest);
    netlink.failure = 0;
}

static void set_relay(const struct step *step) { check(set_loopback(step->number, step->rest)); }

static const struct kind {
    const char *name;
    void (*set)(const struct step *);
    bool is_in_namespace;
} KINDS[] = {
    {"router", set_router, false},
    {"handshake", set_handshake, false},
    {"namespace", set_namespace, false},
    {"address", set_address, true},
    {"range", set_range, true},
    {"ipv4", set_ipv4, true},
    {"udp", set_udp, true},
    {"replies", set_replies, true},
    {"forwarding", set_forwarding, true},
    {"guarded", set_file, true},
    {"fixed", set_fixed, true},
    {"peer", set_peer, true},
    {"dns", set_file, true},
    {"search", set_file, true},
    {"route", set_route, false},
    {"rule", set_rule, false},
    {"offline", set_offline, false},
    {"exempt", set_exempt, false},
    {"neighbour", set_neighbour, false},
    {"lan", set_lan, true},
    {"loopback", set_relay, true},
    {NULL},
};

/* A container may turn IPv6 off or remove its interfaces, which must not keep the others from starting. */
static bool is_tolerated(const struct kind *kind, int error) {
    bool is_absent = error == ENOENT || error == ESRCH || error == EINVAL;
    if (netlink.is_deleting && (is_absent || kind->is_in_namespace)) return true;
    return (kind->is_in_namespace || kind->set == set_route) && (error == ENODEV || error == ENETDOWN || error == EACCES);
}

static const struct kind *parse_step(const char *line, struct step *step) {
    const struct kind *kind = KINDS;
    int rest_at = 0;
    sscanf(line, "%*s %*u %n", &rest_at);
    *step = (struct step){.rest = line + rest_at};
    sscanf(line, "%15s %u %63s %63s %63s", step->kind, &step->number, step->words[0], step->words[1], step->words[2]);
    while (kind->name && strcmp(kind->name, step->kind)) kind++;
    return kind;
}

unsigned namespace_of_step(const char *line) {
    struct step step;
    unsigned number = 0;
    const struct kind *kind = parse_step(line, &step);
    if (kind->is_in_namespace || kind->set == set_namespace) return step.number;
    if (kind->set == set_route && sscanf(step.words[1], "private%u", &number) != 1) sscanf(step.words[1], "mesh%u", &number);
    return number;
}

int apply_router_step(const char *line, bool is_wanted) {
    struct step step;
    const struct kind *kind = parse_step(line, &step);
    /* Other programs read the other lines. */
    if (!kind->name) return 0;
    netlink.failure = 0;
    netlink.is_deleting = !is_wanted;
    check(visit_namespace(kind->is_in_namespace ? step.number : 0));
    if (!netlink.failure) kind->set(&step);
    return is_tolerated(kind, netlink.failure) ? 0 : netlink.failure;
}
