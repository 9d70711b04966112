/* Removes what a service has added to its network. */
#define _GNU_SOURCE
#include <net/if.h>
#include <string.h>
#include <sys/socket.h>

#include "../netlink.h"
#include "../router.h"
#include "vpn.h"

enum {
    /* From linux/netlink.h and linux/rtnetlink.h. RTM_DEL and RTM_GET follow each RTM_NEW. */
    REQUEST = 1,
    DUMP = 0x300,
    DELETE = 1,
    GET = 2,
    PROTOCOL_KERNEL = 2,
    MAIN_PRIORITY = 32766,
    /* The kernel sends a dump in parts of at most this size. */
    PART_SIZE_MAX = 32 * 1024,
    /* A deletion can make a dump skip entries, so it is repeated. Some interfaces cannot be deleted. */
    ROUND_COUNT_MAX = 4,
};

struct entry {
    uint32_t size;
    uint16_t type, flags;
    uint32_t sequence, port;
    union {
        struct route route;
        struct {
            uint32_t family_and_type, index, flags, changed_flags;
        } link;
    };
};

/* A 32-bit attribute of a route or a rule; 0 if it is absent. */
static uint32_t attribute_of(const struct entry *entry, uint16_t type) {
    uint16_t header[2];
    uint32_t value = 0;
    for (const char *at = (const char *)(&entry->route + 1); at < (const char *)entry + entry->size; at += (header[0] + 3) & ~3) {
        memcpy(header, at, sizeof header);
        if (header[1] == type) memcpy(&value, at + sizeof header, sizeof value);
    }
    return value;
}

static bool is_added(const struct entry *entry) {
    char name[IF_NAMESIZE];
    if (entry->type == NEW_LINK) return if_indextoname(entry->link.index, name) && is_added_interface(name);
    if (entry->type == NEW_ROUTE) {
        bool is_for_mesh = if_indextoname(attribute_of(entry, ROUTE_INTERFACE), name) && !strcmp(name, "eth1");
        return entry->route.protocol != PROTOCOL_KERNEL && !is_for_mesh;
    }
    uint32_t priority = attribute_of(entry, RULE_PRIORITY);
    return priority && priority < MAIN_PRIORITY && !is_mesh_priority(priority);
}

/* Send each added entry of a dump back as a deletion. Returns whether there was one. */
static bool delete_added(uint16_t type) {
    uint32_t part[PART_SIZE_MAX / sizeof(uint32_t)];
    struct entry request = {sizeof request, type + GET, REQUEST | DUMP};
    int dump = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, 0), deletions = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, 0);
    bool is_found = false, has_more = send(dump, &request, sizeof request, 0) > 0;
    for (ssize_t size; has_more && (size = recv(dump, part, sizeof part, 0)) > 0;)
        for (char *at = (char *)part; has_more && at < (char *)part + size;) {
            struct entry *entry = (struct entry *)at;
            at += entry->size;
            has_more = entry->type == type;
            if (!has_more || !is_added(entry)) continue;
            if (type == NEW_LINK) entry->size = sizeof *entry;
            entry->type = type + DELETE;
            entry->flags = REQUEST;
            send(deletions, entry, entry->size, 0);
            is_found = true;
        }
    shut(&dump);
    shut(&deletions);
    return is_found;
}

void reset_network(void) {
    for (const uint16_t *type = (const uint16_t[]){NEW_LINK, NEW_ROUTE, NEW_RULE, 0}; *type; type++)
        for (int round = 0; round < ROUND_COUNT_MAX && delete_added(*type); round++) continue;
    flush_netfilter();
    open_netlink();
    configure_eth0();
}
