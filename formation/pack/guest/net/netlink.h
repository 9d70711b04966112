/* Builds and sends rtnetlink(7) requests, one at a time. */
#ifndef NETLINK_H
#define NETLINK_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* From linux/rtnetlink.h and linux/fib_rules.h, which musl does not ship. */
enum { NEW_LINK = 16, NEW_ADDRESS = 20, NEW_ROUTE = 24, NEW_NEIGHBOUR = 28, NEW_RULE = 32 };
enum { ROUTE_DESTINATION = 1, ROUTE_INTERFACE = 4, ROUTE_GATEWAY = 5, ROUTE_SOURCE = 7, ROUTE_METRICS = 8, ROUTE_TABLE = 15 };
enum { RULE_DESTINATION = 1, RULE_SOURCE = 2, RULE_INPUT = 3, RULE_PRIORITY = 6, RULE_SUPPRESS_LENGTH = 14, RULE_TABLE = 15 };
enum { RULE_PROTOCOL = 22, RULE_SOURCE_PORTS = 23 };
enum { MAIN_TABLE = 254, PROTOCOL_STATIC = 4, UNICAST = 1, TO_TABLE = 1, BLACKHOLE = 6, PROHIBIT = 8, ON_LINK = 4 };
/* From linux/if_link.h and linux/veth.h. */
enum { LINK_MAC = 1, LINK_NAME = 3, LINK_MTU = 4, LINK_PARENT = 5, LINK_INFO = 18, LINK_NAMESPACE = 28 };
enum { LINK_SEND_QUEUES = 31, LINK_RECEIVE_QUEUES = 32 };
enum { INFO_KIND = 1, INFO_DATA = 2, VETH_PEER = 1 };

struct link {
    uint32_t family_and_type, index, flags, changed_flags;
};

struct prefix {
    uint8_t family, size, length, address[16];
};

/* The fixed part of a route; a rule's has the same layout. */
struct route {
    uint8_t family, destination_length, source_length, tos, table, protocol, scope, type;
    uint32_t flags;
};

extern struct netlink {
    int fd;
    /* The last error number. An object that exists already is no error. */
    int failure;
    /* Whether each request deletes the object that it would otherwise create. */
    bool is_deleting;
} netlink;

/* Send the following requests to the caller's present network namespace. */
void open_netlink(void);
/* Parse `ADDRESS` or `ADDRESS/LENGTH`. */
struct prefix parse_prefix(const char *text);
/* Returns 0 if there is no such interface. */
uint32_t interface_index(const char *name);
bool raise_interface(const char *name);

void begin_request(uint16_t type, const void *header, size_t size);
void add_attribute(uint16_t type, const void *data, size_t size);
/* Begin an attribute that contains `header` and all further attributes of the request. */
void nest_attribute(uint16_t type, const void *header, size_t size);
void submit_request(void);

#endif
