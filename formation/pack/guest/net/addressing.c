/* A namespace's fixed addresses and DNS settings; see formation/net/containers/addressing.py. `home` is its directory. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <ifaddrs.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "netlink.h"
#include "router.h"

/* From linux/if_addr.h and linux/rtnetlink.h. */
enum { ADDRESS_LOCAL = 2, ADDRESS_FLAGS = 8, NO_PREFIX_ROUTE = 0x200, SCOPE_LINK = 253, PROTOCOL_KERNEL = 2 };

/* The interface has another name in a namespace that is on the LAN. Returns 0 if a container has removed its address. */
static uint32_t private_interface(void) {
    struct ifaddrs *all = NULL;
    uint32_t index = 0;
    getifaddrs(&all);
    for (struct ifaddrs *each = all; each && !index; each = each->ifa_next) {
        const struct sockaddr_in *own = (void *)each->ifa_addr;
        if (own && own->sin_family == AF_INET && (own->sin_addr.s_addr & inet_addr(PRIVATE_MASK)) == inet_addr(PRIVATE_RANGE))
            index = interface_index(each->ifa_name);
    }
    freeifaddrs(all);
    return index;
}

void add_fixed_address(const char *address) {
    struct prefix own = parse_prefix(address);
    struct {
        uint8_t family, length, flags, scope;
        uint32_t index;
    } header = {AF_INET, own.length, .index = private_interface()};
    begin_request(NEW_ADDRESS, &header, sizeof header);
    add_attribute(ADDRESS_LOCAL, own.address, own.size);
    add_attribute(ADDRESS_FLAGS, &(uint32_t){NO_PREFIX_ROUTE}, 4);
    submit_request();
}

void add_peer_route(const char *address, const char *source) {
    uint32_t index = private_interface();
    /* It takes the place of the kernel's route to the subnet, and like that it outlasts the restart of a VPN. */
    struct route route = {AF_INET, 32, .table = MAIN_TABLE, .protocol = PROTOCOL_KERNEL, .scope = SCOPE_LINK, .type = UNICAST};
    begin_request(NEW_ROUTE, &route, sizeof route);
    add_attribute(ROUTE_DESTINATION, parse_prefix(address).address, 4);
    add_attribute(ROUTE_SOURCE, parse_prefix(source).address, 4);
    add_attribute(ROUTE_INTERFACE, &index, 4);
    submit_request();
    /* A container that has removed the source address must not keep the others from starting. */
    netlink.failure = 0;
}

size_t chosen_name_servers(size_t index, char *address) {
    char *text = read_file(home, "/dns", &(size_t){0});
    size_t count = 0;
    for (char *rest = text, *word; (word = strsep(&rest, " "));)
        if (count++ == index) snprintf(address, INET6_ADDRSTRLEN, "%s", word);
    free(text);
    return count;
}
